"""Minimal broker clients for a native thread. kombu's use green sockets and locks, which need the event loop."""
