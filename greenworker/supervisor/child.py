"""The supervisor's handle on one worker process. ``service/ipc.py`` defines the protocol between them."""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import math
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, InvalidStateError
from dataclasses import fields
from pathlib import Path
from typing import Any, Protocol

from greenworker.service.ipc import REPORT_INTERVAL, Report, WorkerIdentity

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


# Starts a worker process, given extra environment variables and the file descriptors to inherit.
Spawn = Callable[[Mapping[str, str], Sequence[int]], Process]


class Child:
    """A worker process.

    ``report`` is its latest report, and ``metrics`` its latest metrics (only with the HTTP server). ``blocked``
    describes the task that blocks its event loop, if known. ``stopping`` is set once it has been told to stop or has
    been retired. ``suspected`` is set once it seems hung and has been asked to dump its stacks. Times are monotonic.

    Only the supervisor's loop writes these attributes. Any thread may read them and call ``ask``.
    """

    def __init__(
        self,
        index: int,
        count: int,
        spawn: Spawn,
        environ: Mapping[str, str],
        on_metrics: Callable[[Mapping[str, Any]], None] = lambda metrics: None,
        *,
        worker_name: str = "",
    ) -> None:
        """Start the process. Raise OSError if that fails."""
        self.worker_name = worker_name  # of its section [worker NAME], if any
        self.index = index
        self.number = 0  # distinguishes it from the other live processes with this index
        self.report = Report()
        self.metrics: Mapping[str, Any] = {}
        self.blocked: Mapping[str, Any] | None = None
        self.stopping = self.suspected = False
        self.has_consumed = False  # it has been ready at least once
        self.retired_at = math.inf
        self._on_metrics = on_metrics
        self._pending: dict[int, Future[Any]] = {}  # by request id
        self._request_ids = itertools.count()
        self._write_lock = threading.Lock()  # guards closing the socket, and ``_unsent``
        self._unsent = b""
        self.socket, child_socket = socket.socketpair()
        self.socket.setblocking(False)
        with child_socket:
            identity = WorkerIdentity(index, count, child_socket.fileno())
            try:
                self._process = spawn({**environ, **identity.environ()}, (identity.descriptor,))
            except OSError:
                self.socket.close()
                raise
        self.pid = self._process.pid
        self.started_at = self.busy_at = self.reported_at = time.monotonic()
        self._cpu_time = 0.0  # CPU time at the last sample
        self._sampled_at = self.started_at
        self._buffer = b""

    def __str__(self) -> str:
        return f"worker process {self.pid} ({self.worker_name})" if self.worker_name else f"worker process {self.pid}"

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the process runs. A negative code is the signal that killed it."""
        return self._process.poll()

    def read(self) -> None:
        """Read the worker's pending messages, and flush pending requests."""
        with contextlib.suppress(OSError):  # no more data, or the worker has just exited
            while data := self.socket.recv(65_536):
                self._buffer += data
        *lines, self._buffer = self._buffer.split(b"\n")
        for line in filter(None, lines):
            try:
                self._handle(json.loads(line))
            except (ValueError, TypeError, KeyError) as exc:  # a partial line, interrupted by a blocked worker's report
                logger.debug("Cannot parse a message from %s: %r", self, exc)
        with contextlib.suppress(OSError):  # the worker has just exited
            self._flush()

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
            self._on_metrics(self.metrics)
        else:
            known = {name: value for name, value in message.items() if name in _REPORT_FIELDS}
            self.report, self.blocked = Report(**known), None
            self.has_consumed |= self.report.ready
            self.busy_at = self.reported_at = time.monotonic()

    def ask(self, command: str, /, **arguments: Any) -> Future[Any]:
        """Send the worker a request (see worker/process/inspector.py) and return a future for the reply.

        The caller must wait with a timeout. Raise OSError if the worker has exited or has stopped reading.
        """
        request_id, future = next(self._request_ids), Future[Any]()
        with self._write_lock:
            if len(self._unsent) > MAX_UNSENT_BYTES:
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

    def _flush(self) -> None:
        with self._write_lock, contextlib.suppress(BlockingIOError):  # the next ``read`` sends the rest
            while self._unsent:
                self._unsent = self._unsent[self.socket.send(self._unsent) :]

    def send_signal(self, signum: signal.Signals) -> None:
        """Send the process a signal. Do nothing if it has exited."""
        self._process.send_signal(signum)

    def retire(self) -> None:
        """Tell the worker to stop consuming and to finish its running tasks, however long they take."""
        self.stopping, self.retired_at = True, time.monotonic()
        self.send_signal(signal.SIGTSTP)

    @property
    def draining(self) -> bool:
        """Whether it is retired and may still be running tasks."""
        return self.retired_at < math.inf

    @property
    def drained(self) -> bool:
        """Whether it is retired and has since reported, at least a second later, that no task is running."""
        return self.reported_at > self.retired_at + REPORT_INTERVAL and not self.report.running

    def stop(self) -> None:
        """Start a warm shutdown: running tasks get [worker] shutdown_timeout to finish."""
        self.stopping, self.retired_at = True, math.inf
        self.send_signal(signal.SIGTERM)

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
        """Read the last messages and fail pending requests. Call after the process has exited."""
        self.read()
        with self._write_lock:
            self.socket.close()
        for future in list(self._pending.values()):
            with contextlib.suppress(InvalidStateError):  # the caller has stopped waiting
                future.set_exception(OSError(f"{self} has exited"))

    def cpu_time(self) -> float:
        """Return the CPU time used in seconds, or 0 if the process has exited."""
        fields = self._stat()
        return (int(fields[11]) + int(fields[12])) / _TICKS if fields else 0.0

    def _stat(self) -> list[str]:
        try:
            return Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:
            return []

    def _is_suspended(self) -> bool:
        """Return whether the process is suspended by SIGSTOP, which does not count as a hang."""
        return self._stat()[:1] == ["T"]
