"""Reports the service's status to systemd with the sd_notify(3) protocol. Does nothing unless systemd asks for it.

A supervisor reports from its main loop, which never blocks. In a single process, a CPU-bound task can block the event
loop indefinitely, so a native thread reports instead. That thread pings systemd's watchdog only while our own watchdog
is monitoring the loop, since ours detects hangs and terminates them (execution/watchdog/hangs.py).
"""

from __future__ import annotations

import enum
import os
import socket
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from greenworker.green.base import Backend
from greenworker.green.stacks import run_with_restart_native
from greenworker.service.ipc import REPORT_INTERVAL, Report

SOCKET_VARIABLE = "NOTIFY_SOCKET"
# Seconds by which systemd's stop timeout is extended, every second. The worker bounds the shutdown itself.
STOP_TIMEOUT_EXTENSION = 30.0
# Seconds after which a worker that has its project, but no broker, counts as started. The boot waits for that.
BROKER_TIMEOUT = 5.0
WAITING_FOR_BROKER = "waiting for the broker"
CRASHING = "its workers keep crashing"
FAILED = "its worker failed to start"


class ReloadState(enum.StrEnum):
    """What ``greenworker reload --wait`` is sent with each notification."""

    LOADING = "loading"
    READY = "ready"
    FAILED = "failed"
    STOPPING = "stopping"

    @classmethod
    def of(cls, report: Report) -> ReloadState:
        if report.ending:
            return cls.STOPPING
        if report.reload_failed:
            return cls.FAILED
        return cls.READY if report.ready and not report.reloading else cls.LOADING


def reload_address(environ: Mapping[str, str], pid: int) -> str:
    """Return the path of the socket of ``reload --wait``, or "" if the unit has no RuntimeDirectory=."""
    directory = environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]
    return directory and f"{directory}/greenworker-reload-{pid}"


@dataclass
class SystemdNotifier:
    """Sends notifications to systemd's socket at ``address``, which is empty if systemd is not listening."""

    address: str
    reload_address: str = ""
    _ready: bool = False
    _loaded_at: float | None = None  # monotonic
    _previous: Report = field(default_factory=Report)
    _make_socket: Callable[..., Any] = socket.socket

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> SystemdNotifier:
        """Create a notifier for the socket that systemd named in the environment."""
        return cls(environ.get(SOCKET_VARIABLE, ""), reload_address(environ, os.getpid()))

    def start(self, get_report: Callable[[], Report], is_watched: Callable[[], bool], backend: Backend) -> None:
        """Start a native thread that sends the result of ``get_report`` to systemd every second.

        ``is_watched`` returns whether a hung loop would be detected. Both functions are called in that thread.
        """
        if not self.address:
            return
        self._make_socket = backend.original("socket", "socket")
        sleep = backend.original("time", "sleep")

        def serve() -> None:
            while True:
                report = get_report()
                self.notify(report, alive=is_watched())
                sleep(report.interval)

        backend.original("_thread", "start_new_thread")(run_with_restart_native, (backend, "systemd", serve))

    def notify(
        self, report: Report, *, alive: bool = True, is_loaded: bool = True, note: str = "", is_crashing: bool = False
    ) -> None:
        """Send the status with ``note``, and with ``alive`` ping systemd's watchdog. Call this every second.

        ``is_loaded`` says whether the project has been imported.
        """
        if not self.address:
            return
        if is_loaded and self._loaded_at is None:
            self._loaded_at = time.monotonic()
        status = f"{CRASHING}, see the log" if is_crashing else self._status(report, is_loaded=is_loaded)
        fields = [f"STATUS={status}{note if report.ready else ''}"]
        if alive:
            fields.append("WATCHDOG=1")
        self._previous = report
        if report.ending:
            fields += ["STOPPING=1", f"EXTEND_TIMEOUT_USEC={STOP_TIMEOUT_EXTENSION * 1e6:.0f}"]
        elif report.reloading:
            self._ready = False
            # Sent every time, because systemd waits for a timestamp newer than its own reload request.
            fields += ["RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1_000}"]
        elif not self._ready and (report.ready or self._has_waited_for_broker()):
            fields.append("READY=1")
        if self._send(self.address, "\n".join(fields)) and "READY=1" in fields:
            self._ready = True
        if self.reload_address:
            self._send(self.reload_address, ReloadState.of(report))

    def notify_failure(self) -> None:
        """Replace the last status, which systemd goes on showing until the next start."""
        if self.address:
            self._send(self.address, f"STATUS={FAILED}, see the log")

    def _has_waited_for_broker(self) -> bool:
        return self._loaded_at is not None and time.monotonic() - self._loaded_at >= BROKER_TIMEOUT

    def _status(self, report: Report, *, is_loaded: bool) -> str:
        if not report.ready and not report.ending:
            if report.reloading:
                return "restarting"
            return WAITING_FOR_BROKER if is_loaded else "importing the project"
        if report.is_disconnected and not report.ending:
            return f"{WAITING_FOR_BROKER}, {report.running:,} running"
        rate = max(0, report.started - self._previous.started) / REPORT_INTERVAL
        lag = f"{report.late * 1e3:.0f} ms" if report.late < 1 else f"{report.late:,.0f} s"
        return f"{report.running:,} running, {rate:,.0f}/s, lag {lag}"

    def _send(self, name: str, text: str) -> bool:
        """Return whether the socket accepted the message."""
        # A leading @ denotes the abstract namespace, whose names start with a zero byte.
        address = "\0" + name[1:] if name.startswith("@") else name
        try:
            with self._make_socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
                systemd.setblocking(False)
                systemd.sendto(text.encode(), address)
        except OSError:  # the socket is full or gone; the next message repeats the state
            return False
        return True
