"""Delivers webhooks to customers. docs/how-to/webhooks.md explains it."""
