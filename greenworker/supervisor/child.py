"""The supervisor's handle on one process. ``service/ipc.py`` defines the protocol between them."""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, InvalidStateError
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, ClassVar, Protocol

from greenworker.service.handover import process_stat
from greenworker.service.ipc import DECLINED, TEMPLATE_MESSAGE_BYTES, Report
from greenworker.supervisor.table import Entry

logger = logging.getLogger(__name__)

MAX_UNSENT_BYTES = 256 * 1024  # bytes of requests buffered for a worker that is not reading
BUSY_CPU_FRACTION = 0.1  # a silent process that uses this fraction of a CPU is CPU-bound, not hung
# After an upgrade and a reload, a worker may report more fields than these.
_REPORT_FIELDS = {field.name for field in fields(Report)}
_TICKS = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class Process(Protocol):
    """What the supervisor needs of ``subprocess.Popen``."""

    pid: int

    def poll(self) -> int | None: ...

    def send_signal(self, signum: int, /) -> None: ...


class TemplateError(OSError):
    """A template has exited or does not reply."""


@dataclass(eq=False)
class Child(Entry):
    """An entry of the table, with the connections to its process.

    ``metrics`` are its latest metrics (only with the HTTP server). ``blocked`` describes the task that blocks its event
    loop, if known. ``suspected`` is set once it seems hung and has been asked to dump its stacks. A template answers on
    ``control`` that it ``can_fork`` or ``has_declined``.

    Only the supervisor's loop writes these attributes. Any thread may read them and call ``ask``.
    """

    is_orphan: ClassVar[bool] = False

    def __post_init__(self) -> None:
        self.worker_name = self.position.worker
        self.metrics: Mapping[str, Any] = {}
        self.on_metrics: Callable[[Mapping[str, Any]], None] = lambda metrics: None
        self.blocked: Mapping[str, Any] | None = None
        self.suspected = self.can_fork = self.has_declined = False
        self.control: socket.socket | None = None
        self.busy_at = self._sampled_at = self.started_at
        self._process: Process | None = None
        self._socket: socket.socket | None = None  # until the process has closed its end
        self._pending: dict[int, Future[Any]] = {}  # by request id
        self._request_ids = itertools.count()
        self._write_lock = threading.Lock()  # guards closing the socket, and ``_unsent``
        self._unsent = self._buffer = b""
        self._cpu_time = 0.0  # CPU time at the last sample

    def attach(self, process: Process, channel: socket.socket, control: socket.socket | None) -> None:
        """Take over the process and these sockets."""
        self._process = process
        self.pid = process.pid
        self._socket = socket.socket(fileno=channel.detach())
        self._socket.setblocking(False)
        self.control = control and socket.socket(fileno=control.detach())

    @property
    def sockets(self) -> list[socket.socket]:
        """The sockets that ``read`` reads."""
        return list(filter(None, [self._socket, None if self.can_fork else self.control]))

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the process runs. A negative code is the signal that killed it."""
        assert self._process is not None
        return self._process.poll()

    def read(self) -> None:
        """Read the pending messages, and flush pending requests."""
        if self.control is not None and not self.can_fork:
            self._read_control(self.control)
        if self._socket is None:
            return
        with contextlib.suppress(OSError):  # no more data, or the worker has just exited
            while data := self._socket.recv(65_536):
                self._buffer += data
            self._close_socket()
        *lines, self._buffer = self._buffer.split(b"\n")
        for line in filter(None, lines):
            try:
                self._handle(json.loads(line))
            except (ValueError, TypeError, KeyError) as exc:  # a partial line, interrupted by a blocked worker's report
                logger.debug("Cannot parse a message from %s: %r", self, exc)
        with contextlib.suppress(OSError):  # the worker has just exited
            self._flush()

    def _read_control(self, control: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):  # it is still importing
            message = control.recv(TEMPLATE_MESSAGE_BYTES, socket.MSG_DONTWAIT)
            self.has_declined |= message == DECLINED
            self.can_fork = message not in (DECLINED, b"")
            if not self.can_fork:
                self._close_control()

    def _handle(self, message: dict[str, Any]) -> None:
        if "answer" in message:
            request_id, reply = message["answer"]
            if (future := self._pending.pop(request_id, None)) is not None:
                with contextlib.suppress(InvalidStateError):  # the caller has stopped waiting
                    future.set_result(reply)
        elif "blocked" in message:
            self.blocked = message["blocked"]
        elif "measures" in message:
            self.metrics = message["measures"]
            self.on_metrics(self.metrics)
        else:
            known = {name: value for name, value in message.items() if name in _REPORT_FIELDS}
            self.report, self.blocked = Report(**known), None
            self.has_declined = True  # only a worker reports
            self.busy_at = self.reported_at = time.monotonic()

    def ask(self, command: str, /, **arguments: Any) -> Future[Any]:
        """Send the worker a request (see worker/process/inspector.py) and return a future for the reply.

        The caller must wait with a timeout. Raise OSError if the worker has exited or has stopped reading.
        """
        request_id, future = next(self._request_ids), Future[Any]()
        with self._write_lock:
            if self._socket is None or len(self._unsent) > MAX_UNSENT_BYTES:
                raise OSError(f"{self} is not reading requests")
            self._pending[request_id] = future
            future.add_done_callback(lambda _: self._pending.pop(request_id, None))
            self._unsent += json.dumps([request_id, command, arguments]).encode() + b"\n"
        try:
            self._flush()
        except OSError:
            future.cancel()
            raise
        return future

    def notify(self, event: str, /, **arguments: Any) -> None:
        """Like ``ask``, without a reply."""
        with contextlib.suppress(OSError):  # it is a template, has exited, or is hung and will be killed
            self.ask(event, **arguments).cancel()

    def _flush(self) -> None:
        with self._write_lock, contextlib.suppress(BlockingIOError):  # the next ``read`` sends the rest
            while self._unsent and self._socket is not None:
                self._unsent = self._unsent[self._socket.send(self._unsent) :]

    def send_signal(self, signum: signal.Signals) -> None:
        """Send the process a signal. Do nothing if it has exited."""
        if self._process is not None:
            self._process.send_signal(signum)

    def stop(self, signum: signal.Signals) -> None:
        """Have a worker shut down, or a template exit once its forks have."""
        self._close_control()
        if not self.can_fork:
            self.send_signal(signum)

    def silent_for(self, now: float) -> float:
        """Return the seconds since the worker last reported or used the CPU. Call regularly: this samples CPU time."""
        if now - self.busy_at > 5.0 and now - self._sampled_at >= 1.0:
            previous, self._cpu_time = self._cpu_time, self.cpu_time()
            if self._cpu_time - previous > BUSY_CPU_FRACTION * (now - self._sampled_at) or self._is_suspended():
                self.busy_at = now
            self._sampled_at = now
        return now - self.busy_at

    def memory(self) -> int:
        """Return the resident memory in bytes, or 0 if the process has exited."""
        try:
            return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * _PAGE_BYTES
        except (OSError, IndexError):
            return 0

    def close(self) -> None:
        """Fail pending requests. Call after the process has exited, and its last messages are read."""
        self._close_socket()
        self._close_control()
        for future in list(self._pending.values()):
            with contextlib.suppress(InvalidStateError):  # the caller has stopped waiting
                future.set_exception(OSError(f"{self} has exited"))

    def _close_socket(self) -> None:
        with self._write_lock:
            if self._socket is not None:
                self._socket.close()
            self._socket = None

    def _close_control(self) -> None:
        if self.control is not None:
            self.control.close()
        self.control = None

    def cpu_time(self) -> float:
        """Return the CPU time used in seconds, or 0 if the process has exited."""
        fields = process_stat(self.pid)
        return (int(fields[11]) + int(fields[12])) / _TICKS if fields else 0.0

    def _is_suspended(self) -> bool:
        """Return whether the process is suspended by SIGSTOP, which does not count as a hang."""
        return process_stat(self.pid)[:1] == ["T"]
