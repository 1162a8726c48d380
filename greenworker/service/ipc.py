"""A worker's place among those of one supervisor: its share of the limits, and how the two speak with each other.

Both sides write lines of JSON to a pair of connected sockets. The worker writes:

* ``{"ready": ...}`` each second: a Report;
* ``{"measures": {...}}`` after it, if the supervisor answers over HTTP: see worker/process/inspector.py;
* ``{"answer": [NUMBER, VALUE]}`` to a question;
* ``{"blocked": {...}}`` while a task keeps everything else from running.

The supervisor writes questions: ``[NUMBER, NAME, ARGUMENTS]``; the name WORKER_EXITED only notifies. When its end
closes, it is gone, and the worker shuts down, too.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import posix
import socket
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.base.threads import keep_running
from greenworker.errors import GreenworkerError
from greenworker.settings.early import PLACE, has_place
from greenworker.settings.kinds import SlotRange
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

FAMILY = (
    "_GREENWORKER_FAMILY"  # in the environment of all workers that one supervisor has started: what they have in common
)
REPORT_INTERVAL = 1.0  # seconds
SHORTEST_RELOAD = 2 * REPORT_INTERVAL  # so long a reload is reported, even if it is refused at once
START_INTERVAL = 0.1  # the same until the worker is ready, for somebody waits for that
WORKER_EXITED = "worker_exited"  # another worker process has exited, and may have left tasks behind
MOST_ANSWERS = 20  # questions that are answered at once


@record
class Report:
    """What a worker tells each second. ``started``: tasks so far. ``late``: seconds by which its loop was late.

    ``reloading``: it ends to start again, or others are about to take its place. ``remote_shutdown``: remote
    control asked it to shut down. ``fresh_memory``: its resident bytes when it began to consume.
    """

    ready: bool = False
    ending: bool = False
    reloading: bool = False
    running: int = 0
    started: int = 0
    late: float = 0.0
    remote_shutdown: bool = False
    fresh_memory: int = 0

    @property
    def interval(self) -> float:
        """Seconds until the next one."""
        return REPORT_INTERVAL if self.ready else START_INTERVAL


@record
class Place:
    """``number``, from 0 on, of ``count`` places. ``descriptor`` is the worker's end of the sockets.

    The count is 0 if there is a supervisor only to answer over HTTP. The worker then behaves as one without any.
    """

    number: int
    count: int
    descriptor: int

    @classmethod
    def of_this_process(cls, environ: Mapping[str, str]) -> Place | None:
        """The place that a supervisor has given this process; None if there is none."""
        return cls(*map(int, environ[PLACE].split())) if has_place(environ) else None

    def environ(self) -> dict[str, str]:
        """What tells the worker of its place."""
        # systemd hears of the supervisor alone.
        return {PLACE: f"{self.number} {self.count} {self.descriptor}", "NOTIFY_SOCKET": ""}

    @property
    def alone(self) -> bool:
        """Whether there is a supervisor only to answer over HTTP."""
        return self.count == 0

    def share_of(self, total: int) -> int:
        """This worker's part of a number, at least 1."""
        return max(1, total // self.count + (self.number < total % self.count))

    def shared_out(self, settings: Settings) -> Settings:
        """``settings`` with this worker's part of the slots."""
        if self.alone:
            return replace(settings, worker=replace(settings.worker, processes=None))
        worker = settings.worker
        span = worker.autoscale and SlotRange(*map(self.share_of, worker.autoscale))
        return replace(settings, worker=replace(worker, concurrency=self.share_of(worker.concurrency), autoscale=span))

    def report(
        self, look: Callable[[], Report], end: Callable[[], None], inspector: Inspector | None = None
    ) -> SupervisorLine:
        """From now on, tell the supervisor each second what ``look`` returns. Call ``end`` when it is gone.

        ``inspector``: what else it is told, if it wants to know more.
        """
        line = SupervisorLine(self.descriptor, look, inspector)
        for name, loop in ("reports", line.serve), ("questions", lambda: line.listen(end)):
            threading.Thread(target=keep_running, args=(name, loop), name=name, daemon=True).start()
        return line


class Inspector(Protocol):
    """What a supervisor that answers over HTTP wants to know of a worker. All is made for JSON."""

    def measures(self) -> Mapping[str, Any]:
        """What has been measured since the last call."""

    def block(self, thread: int) -> Mapping[str, Any]:
        """What keeps everything else from running in ``thread``. For a native thread: takes no lock, does not wait."""

    def answer(self, question: str, arguments: Mapping[str, Any]) -> Any:
        """The answer to a question. May wait, and raise anything."""


class SupervisorLine:
    """The worker's end of the sockets. Its two threads wait without a timeout: for as long as there is a supervisor."""

    def __init__(self, descriptor: int, look: Callable[[], Report], inspector: Inspector | None) -> None:
        self._socket = socket.socket(fileno=os.dup(descriptor))
        self.on_worker_exit: Callable[[], None] = lambda: None
        self._look = look
        self._inspector = inspector
        self._writing = threading.Lock()
        self._room = threading.Semaphore(MOST_ANSWERS)
        self._tell_at = 0.0  # monotonic; belongs to the native thread that sees blocks

    def serve(self) -> None:
        """Report until the supervisor is gone."""
        with contextlib.suppress(OSError):  # ``listen`` sees to that
            while True:
                time.sleep(self.report())

    def report(self) -> float:
        """Tell what is new; returns in how many seconds to do so again. Raises OSError if the supervisor is gone."""
        report = self._look()
        self._write(asdict(report))
        if self._inspector is not None:
            try:
                measures = self._inspector.measures()
            except Exception:  # the next report must come, or the worker would be taken for one that hangs
                logger.exception("What this worker has measured is lost")
            else:
                self._write({"measures": measures})
        return report.interval

    def on_look(self, thread: int, now: float, due: float) -> None:
        """See BlockPolicy.on_look: tell what blocks this worker, since ``serve`` cannot."""
        if self._inspector is None or now - due < REPORT_INTERVAL or now < self._tell_at:
            return
        self._tell_at = now + REPORT_INTERVAL
        line = json.dumps({"blocked": self._inspector.block(thread)}).encode()
        with contextlib.suppress(OSError):  # no room now, or the supervisor is gone
            posix.write(self._socket.fileno(), b"\n%b\n" % line)  # ``_write`` may have been kept from ending its line

    def report_now(self) -> None:
        """Report without waiting for the interval: when the worker becomes ready, and when it has stopped."""
        with contextlib.suppress(OSError):  # the supervisor is gone
            self.report()

    def listen(self, end: Callable[[], None]) -> None:
        """Answer questions until the supervisor is gone."""
        text = b""
        with contextlib.suppress(OSError):  # as if it were closed
            while more := self._socket.recv(65_536):
                *questions, text = (text + more).split(b"\n")
                for question in questions:
                    self._take(*json.loads(question))
        logger.error("The supervisor of this worker is gone: it ends, too")
        end()

    def _take(self, number: int, name: str, arguments: Mapping[str, Any]) -> None:
        if name == WORKER_EXITED:
            self.on_worker_exit()
            self._write({"answer": [number, None]})
        elif self._room.acquire(blocking=False):
            threading.Thread(target=self._answer, args=(number, name, arguments), name=name, daemon=True).start()
        else:
            self._write({"answer": [number, {"error": f"{MOST_ANSWERS} questions have not been answered yet"}]})

    def _answer(self, number: int, name: str, arguments: Mapping[str, Any]) -> None:
        try:
            assert self._inspector is not None
            answer = self._inspector.answer(name, arguments)
        except GreenworkerError as exc:  # what was asked for cannot be done; the text says why
            answer = {"error": str(exc)}
        except Exception as exc:  # told to whoever has asked; the worker goes on
            logger.exception("The supervisor's question %r could not be answered", name)
            answer = {"error": f"{type(exc).__name__}: {exc}"}
        finally:
            self._room.release()
        with contextlib.suppress(OSError):  # nobody waits for it any more
            self._write({"answer": [number, answer]})

    def _write(self, line: Mapping[str, Any]) -> None:
        text = json.dumps(line, default=str).encode() + b"\n"
        with self._writing:
            self._socket.sendall(text)
