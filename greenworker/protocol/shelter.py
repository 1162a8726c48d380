"""Keeps the containers and instances in large messages from the garbage collector, and frees them bit by bit.

A full collection looks at all containers in one step, and a value is freed in one step, too: 0.33 s and 0.13 s for two
million, in which no task runs. ``gc.freeze`` is no way out, since it would also keep the garbage of all other tasks.

The rules this file keeps:

* Whatever is hidden is also held here, until ``end`` frees it or shows it to the collector again. So a cycle that a
  task makes in its arguments is collected as any other, once the task is over.
* Nothing is hidden until a process has so much that it matters. For before Python 3.14 the copy of a hidden dict is
  hidden, too, until it is given another container: a cycle through such a copy would stay.

Without ``_values.c`` nothing is hidden at all.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from greenworker.base.records import record
from greenworker.base.threads import Pacer, QueueThread
from greenworker.protocol.large_values import LARGE_CHARS, compiled, size_of

SHELTERED_BYTES = 32_768  # of a body; a smaller one is not worth a Shelter
CROWD_CHARS = 8 * 2**20  # of all values that a process has, from which on they are hidden
STEP = 5_000  # containers
MANY = 200_000  # containers that are not freed in one step
OVERDUE = 10  # times the usual interval between two full collections
PATIENCE = 20.0  # seconds that the last users of a value get to drop it
SUSPICION = 0.5  # seconds after which these may be garbage
_NEVER = 2**31 - 1


class Shelter:
    """For the values of one message. Who runs a task with them calls ``end``, else a cycle may keep them for ever."""

    __slots__ = ("_chars", "_held")

    def __init__(self) -> None:
        self._chars = 0
        self._held: list[list[Any]] | None = []  # for each value its containers, the outermost last; None: it has ended

    def add(self, value: Any, at_least: int = 0) -> None:
        """Take in a value that was just decoded, and is ``at_least`` so large. Other green threads run meanwhile."""
        if compiled is None or self._held is None:
            return
        chars = max(at_least, size_of(value, CROWD_CHARS))
        self._chars += chars
        _process.chars += chars
        if _process.chars <= CROWD_CHARS:
            return
        held, pacer, at = [value], Pacer(), 0
        try:
            while at < len(held):
                start, at = at, min(len(held), at + STEP)
                compiled.hide_members(held, start, at)
                pacer.step()
            if len(held) > MANY:
                _process.demolisher.start()
        finally:  # also if a time limit ends it
            held.reverse()
            if self._held is None:
                _let_go(held)
            else:
                self._held.append(held)

    def end(self) -> None:
        """The message is done with. Does not wait. Harmless twice, and in any thread."""
        for held in self._leave():
            if len(held) > MANY and _process.demolisher.running:
                _process.demolisher.put(_Ruin(held, time.monotonic()))
            else:
                _let_go(held)

    def __del__(self) -> None:
        for held in self._leave():  # here, since a finalizer may run while the lock of the thread's bell is held
            _let_go(held)

    def _leave(self) -> list[list[Any]]:
        values, self._held, chars, self._chars = self._held, None, self._chars, 0
        _process.chars -= chars
        return values or []


def _let_go(held: list[Any], count: int = _NEVER, most_chars: int = 0) -> bool:
    """The outermost first, so that each is freed without its members.

    Returns True, and stops, at one that is still in use and has more than ``most_chars``, if those are given.
    """
    return compiled is not None and compiled.let_go(held, count, most_chars)


@record
class _Ruin:
    """The containers of a value whose message is done with. Its result or its retry may still be on the way."""

    held: list[Any]
    since: float  # monotonic


def _demolish(ruins: Sequence[_Ruin]) -> list[_Ruin]:
    """Returns those that are still in use."""
    left = [ruin for ruin in ruins if not _take_down(ruin)]
    if any(time.monotonic() > ruin.since + SUSPICION for ruin in left) and gc.isenabled() and not _process.readers:
        gc.collect()  # while that is cheap: the traceback of a failed task is often in a cycle, and has its arguments
    return left


def _take_down(ruin: _Ruin) -> bool:
    pacer, most_chars = Pacer(), LARGE_CHARS if time.monotonic() < ruin.since + PATIENCE else 0
    while ruin.held:
        if _let_go(ruin.held, STEP, most_chars):
            return False
        pacer.step()
    return True


class _Process:
    """What all share, as they share the collector. Any greenlet or thread writes it."""

    def __init__(self) -> None:
        self.chars = 0  # of the values in all shelters
        self.readers = 0  # within ``without_full_collections``
        self.interval = gc.get_threshold()[2]  # of full collections, while there are no readers
        self.demolisher = QueueThread("large values", _demolish, most=100, retry_delays=(0.05, 2.0), failed_first=False)


_process = _Process()


@contextmanager
def without_full_collections() -> Iterator[None]:
    """For the time in which a large value is read, and not yet hidden. Young garbage is still collected.

    A full collection is due whenever the value has grown by a quarter. In a stream of large messages one would be due
    at no other time, so it is made up for here.
    """
    young, middle, interval = gc.get_threshold()
    if interval != _NEVER:
        _process.interval = interval
        if gc.isenabled() and gc.get_count()[2] > OVERDUE * interval > 0:
            gc.collect()
    _process.readers += 1
    gc.set_threshold(young, middle, _NEVER)
    try:
        yield
    finally:
        _process.readers -= 1
        if not _process.readers:
            gc.set_threshold(*gc.get_threshold()[:2], _process.interval)
