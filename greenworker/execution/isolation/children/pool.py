"""The pool of child processes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from itertools import count

from greenworker.execution.isolation.children.process import KILL_DELAY, ChildProcess, ChildServices

IDLE_TIMEOUT = 60.0  # seconds


class ChildPool:
    """Starts children on demand, and stops those that stay idle. Thread-safe. The caller limits their number.

    As in prefork, each child has the lowest index that no other has, by which projects assign GPUs and ports.
    """

    def __init__(self, services: ChildServices, own_index: int | None, is_kept: Callable[[ChildProcess], bool]) -> None:
        """``own_index`` is the worker's, if it may run tasks. ``is_kept`` returns whether a child outlasts a lull."""
        self._is_kept = is_kept
        self.server = services.server
        self._services = services
        self._lock = threading.Lock()
        self._busy: set[ChildProcess] = set()
        self._idle: dict[ChildProcess, float] = {}  # since when (monotonic), the most recently used last
        self._is_expiring = False  # one timer serves all children, since one for each task's end is dear
        self._indexes = {own_index}  # and those of the children that are starting, busy or idle
        self._stopping: dict[int, threading.Thread] = {}  # by the child's index

    def __len__(self) -> int:
        """Include the children that are starting, which take memory already."""
        return len(self._indexes) - 1

    @property
    def pids(self) -> list[int]:
        """The ids of all children."""
        return sorted(child.pid for child in (*self._busy.copy(), *self._idle.copy()))

    def acquire(self) -> ChildProcess:
        """Return an idle child or a new one. Raise OSError if none can be started."""
        while (child := self._take_idle()) is not None and not child.is_alive():
            self._retire(child)
        child = child or self._start()
        self._busy.add(child)
        return child

    def _start(self) -> ChildProcess:
        with self._lock:
            index = next(each for each in count() if each not in self._indexes)
            self._indexes.add(index)
        try:
            if (predecessor := self._stopping.get(index)) is not None:
                predecessor.join(self._services.exit_timeout + KILL_DELAY)
            return ChildProcess(self._services, index)
        except BaseException:
            self._indexes.discard(index)
            raise

    def _take_idle(self) -> ChildProcess | None:
        with self._lock:
            if not self._idle:
                return None
            return self._idle.popitem()[0]  # the most recently used, so that the others can time out

    def release(self, child: ChildProcess) -> None:
        """Take back a child whose task has ended."""
        self._busy.discard(child)
        if child.retired:
            self._retire(child)
        else:
            self._rest(child)

    def _rest(self, child: ChildProcess) -> None:
        with self._lock:
            self._idle[child] = time.monotonic()
            if not self._is_expiring:
                self._is_expiring = True
                self._services.timer.call_later(IDLE_TIMEOUT, self._expire)

    def _expire(self) -> None:
        """Stop the children that have been idle for too long, and look again when the next one has."""
        now = time.monotonic()
        while (child := self._take_expired(now)) is not None:
            self._retire(child)
        with self._lock:
            self._is_expiring = bool(self._idle)
            if self._idle:
                self._services.timer.call_later(min(self._idle.values()) + IDLE_TIMEOUT - now, self._expire)

    def _take_expired(self, now: float) -> ChildProcess | None:
        with self._lock:
            expired = [child for child, since in self._idle.items() if now >= since + IDLE_TIMEOUT]
            for child in expired:
                if not self._is_kept(child):
                    del self._idle[child]
                    return child
                self._idle[child] = now
        return None

    def _retire(self, child: ChildProcess) -> None:
        thread = threading.Thread(target=child.stop, name="child-exit", daemon=True)
        child.retired = True
        thread.start()
        self._stopping[child.index] = thread
        self._indexes.discard(child.index)

    def stop(self) -> None:
        """Let the idle children exit, and kill those that still run a task, whose message was requeued."""
        while (child := self._take_idle()) is not None:
            self._retire(child)
        for thread in self._stopping.copy().values():
            thread.join(self._services.exit_timeout)
        self.server.stop()
