"""Detects a Flask-SocketIO server that changes its mode because greenworker has installed eventlet and gevent."""

from __future__ import annotations

import gc
import sys


def socketio_warnings() -> list[str]:
    """Return a warning if the project leaves ``async_mode`` open. Call before its objects are frozen."""
    server_class = getattr(sys.modules.get("flask_socketio"), "SocketIO", None)
    if not isinstance(server_class, type):
        return []
    # Not isinstance, which would evaluate every lazy proxy of the project.
    servers = [each for each in gc.get_objects() if issubclass(type(each), server_class)]
    if all(getattr(server, "server_options", {}).get("async_mode") for server in servers):
        return []
    return [
        "Flask-SocketIO has no async_mode, so it picks eventlet or gevent, which greenworker has installed, and its "
        "clients may fail to connect: name the mode of your web server, as in SocketIO(async_mode='threading')"
    ]
