"""Middleware around each task run: logging, events, signals, hooks, metrics, limits and poison-message detection."""
