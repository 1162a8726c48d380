"""Checks of a duration, a latency or a rate that a busy machine can spoil.

    speed.at_most(took, 1.5, "seconds to reconnect")

A miss does not end the test, so its later checks for lost or repeated tasks still run. If they pass, the test fails
with ``TooSlow``, which is the only failure that scripts/test reruns: see tests/support/runner/reruns.py.

Anywhere else, such as in a fixture or another process, a miss raises at once and gets no rerun. So a program should
print its figure for the test to check.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

_misses: dict[int, list[str]] = {}  # by process id, because nobody would read the list of a forked child


class TooSlow(AssertionError):  # noqa: N818 - it reads as a verdict in the report
    """A speed check was missed."""


def at_most(measured: float, bound: float, what: str) -> None:
    if not measured <= bound:
        miss(f"{what}: expected at most {bound:g}, got {measured:g}")


def at_least(measured: float, bound: float, what: str) -> None:
    if not measured >= bound:
        miss(f"{what}: expected at least {bound:g}, got {measured:g}")


@contextmanager
def within(seconds: float, what: str) -> Iterator[None]:
    """Check how long the block takes, without interrupting it."""
    began = time.monotonic()
    yield
    at_most(time.monotonic() - began, seconds, what)


def miss(message: str) -> None:
    """Report that something was too slow, where there is no figure to compare."""
    if os.getpid() not in _misses:
        raise TooSlow(message)
    _misses[os.getpid()].append(message)


@contextmanager
def recording() -> Iterator[list[str]]:
    """Collect the misses of all threads during the block. The caller must report them."""
    pid = os.getpid()  # only once, since a test may patch it
    _misses[pid] = []
    try:
        yield _misses[pid]
    finally:
        del _misses[pid]
