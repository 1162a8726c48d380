"""Lets gevent's sockets wait without making a ``gevent.Timeout``, which with our watches on it takes 16 calls."""

from __future__ import annotations

from typing import Any

from gevent import get_hub, getcurrent
from gevent.socket import socket


def wait_with_bare_timers() -> None:
    """Call this after monkey-patching. It does nothing if gevent's sockets wait in another way than expected."""
    original: Any = getattr(socket, "_wait", None)
    if getattr(original, "__name__", "") != "wait_on_socket":
        return

    def wait(self: Any, watcher: Any, timeout_exc: BaseException | None = None) -> None:
        is_misused = watcher is None or watcher.callback is not None or self.hub is not get_hub()
        if is_misused or not self.timeout:
            original(self, watcher, timeout_exc)
            return
        with self.hub.loop.timer(self.timeout, priority=-1) as timer:  # data that arrives in the same poll wins
            timer.start(_time_out, getcurrent(), timeout_exc, update=True)
            self.hub.wait(watcher)

    socket._wait = wait


def _time_out(waiting: Any, error: BaseException | None) -> None:
    waiting.throw(error or TimeoutError("timed out"))
