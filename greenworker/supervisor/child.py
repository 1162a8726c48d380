"""One worker process, as its supervisor sees it. ``service/ipc.py`` says what the two tell each other."""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import math
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, InvalidStateError
from dataclasses import fields
from pathlib import Path
from typing import Any

from greenworker.service.ipc import REPORT_INTERVAL, Place, Report

logger = logging.getLogger(__name__)

MOST_UNREAD = 256 * 1024  # bytes of questions that wait for a worker that does not read
COMPUTING = 0.1  # share of a processor that a silent process uses if it computes, and does not hang
_REPORTED = {field.name for field in fields(Report)}  # after an update and a reload, a worker may tell more than this
_TICKS = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")

# Starts a worker process with this addition to its environment, which inherits these descriptors.
Begin = Callable[[Mapping[str, str], Sequence[int]], "subprocess.Popen[bytes]"]


class Child:
    """``report`` is its last one. ``measured``: the last it has told of itself besides, if the supervisor answers over
    HTTP. ``blocked``: what keeps it from telling more, if it knows. ``told``: it was told to end, or retired.
    ``suspected``: it was asked for its stacks, since it seems to hang. Times are monotonic.

    The supervisor's loop writes all these; any thread may read them, and ``ask``.
    """

    def __init__(
        self,
        number: int,
        count: int,
        begin: Begin,
        environ: Mapping[str, str],
        on_measures: Callable[[Mapping[str, Any]], None] = lambda measures: None,
    ) -> None:
        """Start it. Raises OSError."""
        self.number = number
        self.report = Report()
        self.measured: Mapping[str, Any] = {}
        self.blocked: Mapping[str, Any] | None = None
        self.told = self.suspected = False
        self.retired_at = math.inf
        self._on_measures = on_measures
        self._asked: dict[int, Future[Any]] = {}  # by number
        self._numbers = itertools.count()
        self._writing = threading.Lock()  # for the socket's life, and for the next one
        self._unsent = b""
        self.socket, theirs = socket.socketpair()
        self.socket.setblocking(False)
        with theirs:
            self._process = begin({**environ, **Place(number, count, theirs.fileno()).environ()}, (theirs.fileno(),))
        self.pid = self._process.pid
        self.started_at = self.busy_at = self.reported_at = time.monotonic()
        self._used = 0.0  # processor time until the last look
        self._looked_at = self.started_at
        self._text = b""

    def __str__(self) -> str:
        return f"worker process {self.pid}"

    @property
    def exit_code(self) -> int | None:
        """None while it runs; negative: the signal that ended it."""
        return self._process.poll()

    def read(self) -> None:
        """Take in what it has reported."""
        with contextlib.suppress(OSError):  # nothing there, or it has just ended
            while more := self.socket.recv(65_536):
                self._text += more
        *lines, self._text = self._text.split(b"\n")
        for line in filter(None, lines):
            try:
                self._hear(json.loads(line))
            except (ValueError, TypeError, KeyError) as exc:  # torn by one that came from a blocked worker
                logger.debug("What %s has written cannot be read: %r", self, exc)
        with contextlib.suppress(OSError):  # it has just ended
            self._send_rest()

    def _hear(self, line: dict[str, Any]) -> None:
        if "answer" in line:
            number, answer = line["answer"]
            if (future := self._asked.pop(number, None)) is not None:
                with contextlib.suppress(InvalidStateError):  # whoever has asked waits no longer
                    future.set_result(answer)
        elif "blocked" in line:
            self.blocked = line["blocked"]
        elif "measures" in line:
            self.measured = line["measures"]
            self._on_measures(self.measured)
        else:
            told = {name: value for name, value in line.items() if name in _REPORTED}
            self.report, self.blocked = Report(**told), None
            self.busy_at = self.reported_at = time.monotonic()

    def ask(self, question: str, **arguments: Any) -> Future[Any]:
        """Send the worker a request (see worker/process/inspector.py) without waiting for the reply.

        Raises OSError if it has ended, or reads nothing any more.
        """
        number, future = next(self._numbers), Future[Any]()
        with self._writing:
            if len(self._unsent) > MOST_UNREAD:
                raise OSError(f"the {self} does not read what it is asked")
            self._asked[number] = future
            future.add_done_callback(lambda _: self._asked.pop(number, None))
            self._unsent += json.dumps([number, question, arguments]).encode() + b"\n"
        try:
            self._send_rest()
        except OSError:
            future.cancel()
            raise
        return future

    def _send_rest(self) -> None:
        with self._writing, contextlib.suppress(BlockingIOError):  # it reads the rest later
            while self._unsent:
                self._unsent = self._unsent[self.socket.send(self._unsent) :]

    def send(self, signum: signal.Signals) -> None:
        """Send it a signal; harmless if it has ended."""
        self._process.send_signal(signum)

    def retire(self) -> None:
        """Have it finish its tasks, however long they take, and take no more."""
        self.told, self.retired_at = True, time.monotonic()
        self.send(signal.SIGTSTP)

    @property
    def draining(self) -> bool:
        """Whether it is retired and may still be running tasks."""
        return self.retired_at < math.inf

    @property
    def done(self) -> bool:
        """Whether no task has run for a second since it was retired."""
        return self.reported_at > self.retired_at + REPORT_INTERVAL and not self.report.running

    def end(self) -> None:
        """Have it end; its tasks have [worker] shutdown_timeout for that."""
        self.told, self.retired_at = True, math.inf
        self.send(signal.SIGTERM)

    def silent_for(self, now: float) -> float:
        """Seconds for which it has neither reported nor computed. Ask again and again."""
        if now - self.busy_at > 5.0 and now - self._looked_at >= 1.0:
            used, self._used = self._used, self.processor_time()
            if self._used - used > COMPUTING * (now - self._looked_at) or self._stopped():
                self.busy_at = now
            self._looked_at = now
        return now - self.busy_at

    def memory(self) -> int:
        """Resident bytes; 0 if it has ended."""
        try:
            return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * _PAGE_BYTES
        except (OSError, IndexError):
            return 0

    def close(self) -> None:
        """To be called when it has ended."""
        self.read()
        with self._writing:
            self.socket.close()
        for future in list(self._asked.values()):
            with contextlib.suppress(InvalidStateError):  # whoever has asked waits no longer
                future.set_exception(OSError(f"the {self} has ended"))

    def processor_time(self) -> float:
        """Seconds that it has computed; 0 if it has ended."""
        fields = self._stat()
        return (int(fields[11]) + int(fields[12])) / _TICKS if fields else 0.0

    def _stat(self) -> list[str]:
        try:
            return Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:
            return []

    def _stopped(self) -> bool:
        """By a SIGSTOP, and so it does not hang."""
        return self._stat()[:1] == ["T"]
