"""Tells systemd how the service is: sd_notify(3)'s protocol. Does nothing where systemd has not asked for it.

A supervisor tells it from its loop, which nothing blocks. In a single process, a task may keep the loop from turning
for as long as it computes, so a native thread tells it there. That one speaks for the watchdog only while the loop is
being watched, for that watch finds what hangs, and ends it (watchdog/hangs.py).
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from greenworker.green.base import Library
from greenworker.green.stacks import keep_running_natively
from greenworker.service.ipc import REPORT_INTERVAL, Report

SOCKET_VARIABLE = "NOTIFY_SOCKET"
MORE_TIME = 30.0  # seconds that a stop is granted anew each second. It ends by itself: see [worker] shutdown_timeout


@dataclass
class Service:
    """``address``: of the socket that systemd listens on; empty if it does not."""

    address: str
    _ready: bool = False
    _before: Report = field(default_factory=Report)
    _make_socket: Callable[..., Any] = socket.socket

    @classmethod
    def of_this_process(cls, environ: Mapping[str, str]) -> Service:
        """What systemd has asked for."""
        return cls(environ.get(SOCKET_VARIABLE, ""))

    def follow(self, look: Callable[[], Report], is_watched: Callable[[], bool], library: Library) -> None:
        """From now on, tell each second what ``look`` returns, in a native thread.

        ``is_watched``: whether a loop that hangs would be noticed. Both are called in that thread.
        """
        if not self.address:
            return
        self._make_socket = library.original("socket", "socket")
        sleep = library.original("time", "sleep")

        def serve() -> None:
            while True:
                report = look()
                self.tell(report, alive=is_watched())
                sleep(report.interval)

        library.original("_thread", "start_new_thread")(keep_running_natively, (library, "systemd", serve))

    def tell(self, report: Report, *, alive: bool = True) -> None:
        """To be called each second. ``alive``: the watchdog may rest."""
        if not self.address:
            return
        said = [f"STATUS={self._status(report)}"]
        if alive:
            said.append("WATCHDOG=1")
        self._before = report
        if report.ending:
            said += ["STOPPING=1", f"EXTEND_TIMEOUT_USEC={MORE_TIME * 1e6:.0f}"]
        elif report.reloading:
            self._ready = False
            # Each time anew: systemd waits for one that is younger than its own request.
            said += ["RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1_000}"]
        elif report.ready and not self._ready:
            said.append("READY=1")
        if self._send("\n".join(said)) and "READY=1" in said:
            self._ready = True

    def _status(self, report: Report) -> str:
        if not report.ready and not report.ending:
            return "waits for the broker" if not report.reloading else "starts again"
        rate = max(0, report.started - self._before.started) / REPORT_INTERVAL
        lag = f"{report.late * 1e3:.0f} ms" if report.late < 1 else f"{report.late:,.0f} s"
        return f"{report.running:,} running, {rate:,.0f}/s, lag {lag}"

    def _send(self, text: str) -> bool:
        """Return whether the socket accepted the message."""
        # A name that begins with @ is in the abstract namespace, whose names begin with a zero byte.
        address = "\0" + self.address[1:] if self.address.startswith("@") else self.address
        try:
            with self._make_socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
                systemd.setblocking(False)
                systemd.sendto(text.encode(), address)
        except OSError:  # the socket is full or gone; the next message repeats the state
            return False
        return True
