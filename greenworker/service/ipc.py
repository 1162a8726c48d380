"""The IPC between a supervisor and its workers, and each worker's index and share of the limits.

Both sides write JSON lines to a socket pair. The worker writes:

* ``{"ready": ...}`` every second: a Report;
* ``{"measures": {...}}`` after each Report, if the supervisor serves HTTP: see worker/process/inspector.py;
* ``{"answer": [NUMBER, VALUE]}`` in reply to a query;
* ``{"blocked": {...}}`` while a task blocks the event loop.

The supervisor writes queries, ``[NUMBER, NAME, ARGUMENTS]``; WORKER_EXITED, ACTIVATE and REPLACED are only
notifications. If the supervisor's end of the socket closes, it has died, and the worker shuts down too.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.base.threads import run_with_restart
from greenworker.errors import GreenworkerError
from greenworker.settings.early import WORKER_IDENTITY_VARIABLE, is_supervised
from greenworker.settings.kinds import SlotRange
from greenworker.settings.model import Settings
from greenworker.settings.urls import broker_of

if sys.platform != "win32":
    import posix

logger = logging.getLogger(__name__)

FAMILY_VARIABLE = "_GREENWORKER_FAMILY"  # environment variable: an id shared by all workers of one supervisor
UNATTENDED_VARIABLE = "_GREENWORKER_UNATTENDED"  # set if systemd would wait for the supervisor's stop indefinitely
# Environment variables that ask for a template: see worker/process/template
IMPORT_TEMPLATE_VARIABLE = "_GREENWORKER_IMPORT_TEMPLATE"
WORKER_TEMPLATE_VARIABLE = "_GREENWORKER_WORKER_TEMPLATE"
TEMPLATE_VARIABLES = (IMPORT_TEMPLATE_VARIABLE, WORKER_TEMPLATE_VARIABLE)
DECLINED = b"0"  # in place of a process id
TEMPLATE_EXIT_TIMEOUT = 30  # seconds after the exit of its last fork. A Celery project also has shutdown_timeout
TEMPLATE_MESSAGE_BYTES = 65_536
REPORT_INTERVAL = 1.0  # seconds
MIN_RELOAD_TIME = 2 * REPORT_INTERVAL  # a reload is reported for this long, even if it is rejected at once
START_INTERVAL = 0.1  # the report interval until the worker is ready, so that readiness is noticed quickly
WORKER_EXITED = "worker_exited"  # another worker process exited and may have left tasks behind
REPLACED = "replaced"  # a successor has this worker's name (see service/handover)
ACTIVATE = "activate"  # this worker's generation is committed; only sent to workers that report standby
MAX_QUERIES = 20  # queries answered concurrently


@record
class Report:
    """The status that a worker reports every second.

    ``started``: tasks started so far. ``late``: event loop lag in seconds. ``reloading``: it is shutting down to
    restart, or is about to be replaced. ``remote_shutdown``: remote control asked it to shut down. ``fresh_memory``:
    its resident bytes when it started consuming. ``name``: its node name. ``wants_recycle`` and the number of
    ``reload_requests`` come from a fork, which does not restart itself.
    """

    ready: bool = False
    ending: bool = False
    reloading: bool = False
    running: int = 0
    started: int = 0
    late: float = 0.0
    remote_shutdown: bool = False
    fresh_memory: int = 0
    name: str = ""
    wants_recycle: bool = False
    reload_requests: int = 0
    awaits_broker: bool = False  # it may hold acks, and cannot send them
    is_disconnected: bool = False  # from its broker
    standby: bool = False  # see service/handover
    broadcast_shutdown: bool = False  # the remote shutdown was addressed to all nodes
    may_block: bool = False  # it is not to be killed for blocking its event loop
    reload_failed: bool = False  # the latest one; never within MIN_RELOAD_TIME of its request

    @property
    def interval(self) -> float:
        """Seconds until the next report."""
        return REPORT_INTERVAL if self.ready else START_INTERVAL


@record
class WorkerIdentity:
    """A worker's zero-based ``index`` among ``count`` workers. ``descriptor`` is its end of the socket pair.

    ``count`` is 0 if the supervisor exists only to serve HTTP. The worker then behaves like an unsupervised one.
    """

    index: int
    count: int
    descriptor: int

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> WorkerIdentity | None:
        """Return the identity that a supervisor assigned to this process, or None if it is unsupervised."""
        return cls.parse(environ[WORKER_IDENTITY_VARIABLE]) if is_supervised(environ) else None

    @classmethod
    def parse(cls, text: str) -> WorkerIdentity:
        """Return the identity in the value of its environment variable."""
        return cls(*map(int, text.split()))

    def environ(self) -> dict[str, str]:
        """Return the environment variables that pass this identity to the worker."""
        # Only the supervisor notifies systemd.
        return {WORKER_IDENTITY_VARIABLE: f"{self.index} {self.count} {self.descriptor}", "NOTIFY_SOCKET": ""}

    @property
    def alone(self) -> bool:
        """Whether the supervisor exists only to serve HTTP."""
        return self.count == 0

    def share_of(self, total: int) -> int:
        """Return this worker's share of ``total``, at least 1."""
        return max(1, total // self.count + (self.index < total % self.count))

    def apportion(self, settings: Settings) -> Settings:
        """Return ``settings`` with the slots reduced to this worker's share, and beat only where it may run."""
        if self.alone:
            return replace(settings, worker=replace(settings.worker, processes=None))
        has_beat_lease = all(broker_of(url).driver != "kombu" for url in settings.broker.url)
        if self.index > 0 and not has_beat_lease:  # or each process would send every periodic task
            settings = replace(settings, beat=replace(settings.beat, enabled=False))
        worker = settings.worker
        span = worker.autoscale and SlotRange(*map(self.share_of, worker.autoscale))
        slots = self.share_of(worker.concurrency)
        return replace(settings, worker=replace(worker, concurrency=slots, autoscale=span))

    def start_reporting(
        self, get_report: Callable[[], Report], on_lost: Callable[[], None], inspector: Inspector | None = None
    ) -> SupervisorChannel:
        """Start sending the result of ``get_report`` to the supervisor every second. Call ``on_lost`` if it dies.

        ``inspector`` provides metrics and answers queries, for a supervisor that serves HTTP.
        """
        channel = SupervisorChannel(self.descriptor, get_report, inspector)
        for name, loop in ("reports", channel.serve), ("queries", lambda: channel.listen(on_lost)):
            threading.Thread(target=run_with_restart, args=(name, loop), name=name, daemon=True).start()
        return channel


class Inspector(Protocol):
    """What a supervisor that serves HTTP needs from a worker. All return values are JSON-serializable."""

    def measures(self) -> Mapping[str, Any]:
        """Return the metrics collected since the last call."""

    def block(self, thread: int) -> Mapping[str, Any]:
        """Describe the code that is blocking ``thread``. Called from a native thread, so it must not lock or wait."""

    def answer(self, query: str, arguments: Mapping[str, Any]) -> Any:
        """Answer a query. May block, and may raise anything."""


class SupervisorChannel:
    """The worker's end of the IPC channel. Its two threads wait without a timeout, as long as the supervisor lives."""

    def __init__(self, descriptor: int, get_report: Callable[[], Report], inspector: Inspector | None) -> None:
        self._socket = socket.socket(fileno=os.dup(descriptor))
        self.on_worker_exit: Callable[[], None] = lambda: None
        self.on_replaced: Callable[[], None] = lambda: None
        self.on_activate: Callable[[list[int]], None] = lambda predecessors: None
        self._get_report = get_report
        self._inspector = inspector
        self._write_lock = threading.Lock()
        self._query_permits = threading.Semaphore(MAX_QUERIES)
        self._next_block_report = 0.0  # monotonic; used only by the watchdog thread

    def serve(self) -> None:
        """Send reports until the supervisor is gone."""
        with contextlib.suppress(OSError):  # ``listen`` handles that
            while True:
                time.sleep(self.report())

    def report(self) -> float:
        """Send a report and return the seconds until the next one. Raise OSError if the supervisor is gone."""
        report = self._get_report()
        self._write(asdict(report))
        if self._inspector is not None:
            try:
                measures = self._inspector.measures()
            except Exception:  # reports must continue, or the supervisor would consider the worker hung
                logger.exception("Failed to collect this worker's metrics")
            else:
                self._write({"measures": measures})
        return report.interval

    def on_sample(self, thread: int, now: float, due: float) -> None:
        """Report what is blocking this worker, since ``serve`` cannot run. Called by the watchdog: see BlockPolicy."""
        if self._inspector is None or now - due < REPORT_INTERVAL or now < self._next_block_report:
            return
        self._next_block_report = now + REPORT_INTERVAL
        line = json.dumps({"blocked": self._inspector.block(thread)}).encode()
        with contextlib.suppress(OSError):  # the socket is full, or the supervisor is gone
            posix.write(self._socket.fileno(), b"\n%b\n" % line)  # ``_write`` may have been interrupted mid-line

    def report_now(self) -> None:
        """Send a report immediately. Used when the worker becomes ready, and when it has stopped."""
        with contextlib.suppress(OSError):  # the supervisor is gone
            self.report()

    def listen(self, on_lost: Callable[[], None]) -> None:
        """Answer queries until the supervisor is gone."""
        text = b""
        with contextlib.suppress(OSError):  # treated like a closed socket
            while more := self._socket.recv(65_536):
                *queries, text = (text + more).split(b"\n")
                for query in queries:
                    self._dispatch(*json.loads(query))
        logger.error("The supervisor is gone; shutting down")
        on_lost()

    def _dispatch(self, number: int, name: str, arguments: Mapping[str, Any]) -> None:
        if name in (WORKER_EXITED, REPLACED):
            (self.on_replaced if name == REPLACED else self.on_worker_exit)()
            self._write({"answer": [number, None]})
        elif name == ACTIVATE:
            self.on_activate(arguments["predecessors"])
        elif self._query_permits.acquire(blocking=False):
            threading.Thread(target=self._answer, args=(number, name, arguments), name=name, daemon=True).start()
        else:
            self._write({"answer": [number, {"error": f"{MAX_QUERIES} queries are already in progress"}]})

    def _answer(self, number: int, name: str, arguments: Mapping[str, Any]) -> None:
        try:
            assert self._inspector is not None
            answer = self._inspector.answer(name, arguments)
        except GreenworkerError as exc:  # an expected failure, whose message says why
            answer = {"error": str(exc)}
        except Exception as exc:  # reported to the caller; the worker keeps running
            logger.exception("Failed to answer the supervisor's query %r", name)
            answer = {"error": f"{type(exc).__name__}: {exc}"}
        finally:
            self._query_permits.release()
        with contextlib.suppress(OSError):  # the supervisor is gone
            self._write({"answer": [number, answer]})

    def _write(self, line: Mapping[str, Any]) -> None:
        text = json.dumps(line, default=str).encode() + b"\n"
        with self._write_lock:
            self._socket.sendall(text)
