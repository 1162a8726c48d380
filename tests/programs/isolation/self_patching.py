"""Adds to ``shop`` a task that needs monkey-patching, which the project applies at import or in the task."""

import os
import socket
import sys
import threading

from shop import app, task

__all__ = ["app"]
OPTIONS = dict.fromkeys(os.environ.get("UNPATCHED", "").split(), False)


def patch():
    if "eventlet" in sys.modules:
        sys.modules["eventlet"].monkey_patch(**OPTIONS)
    else:
        sys.modules["gevent.monkey"].patch_all(**OPTIONS)


if os.environ["PATCH"] == "at import":
    patch()


@task
def talk(self):
    if os.environ["PATCH"] == "in the task":
        patch()
    ours, theirs = socket.socketpair()
    ours.settimeout(10)
    sys.modules["eventlet" if "eventlet" in sys.modules else "gevent"].spawn(theirs.sendall, b"hello")
    thread = threading.Thread(target=lambda: None)
    thread.start()
    thread.join(10)
    return [ours.recv(5).decode(), thread.is_alive()]
