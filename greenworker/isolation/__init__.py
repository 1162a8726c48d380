"""Runs CPU-bound and blocking tasks in child processes. The child's own side is in ``worker/child``."""
