"""Gives the brokers some processors, and whoever is measured the others.

Otherwise a contender is pushed off its processor by the broker that it keeps busy, on a machine with two for a fifth of
the time, while the other one has nothing to do. The faster it is, the more it loses.
"""

from __future__ import annotations

import os

ALL = sorted(os.sched_getaffinity(0))
_HALF = len(ALL) // 2
_OF_BROKERS, _OF_CONTENDERS = ALL[:_HALF] or ALL, ALL[_HALF:]
# In front of a contender's command, and of one whose several processes are to use the whole machine.
AS_CONTENDER = ("taskset", "--cpu-list", ",".join(map(str, _OF_CONTENDERS)))
ON_ALL = ("taskset", "--cpu-list", ",".join(map(str, ALL)))


def on_at_most(count: int) -> tuple[str, str, str]:
    """Return the prefix for a command that may use only ``count`` processors, however many the machine has."""
    return ("taskset", "--cpu-list", ",".join(map(str, ALL[-count:])))


def keep_to_brokers() -> None:
    """Run on the brokers' processors from now on, with all processes that are started from here."""
    os.sched_setaffinity(0, _OF_BROKERS)
