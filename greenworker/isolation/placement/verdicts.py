"""Where the tasks of a name run, and why: the places, and the table of their causes.

A name is *in children*, *green* or *barred*. Barred names run in children too, but are no candidates for green.
"""

from __future__ import annotations

import enum
from types import MappingProxyType
from typing import NamedTuple

from greenworker.base.units import DAY, HOUR, MINUTE
from greenworker.isolation.placement.footprints import Footprint
from greenworker.sharing.hazards import Hazard

DELAY_FACTOR = 4  # for each time that a name is sent back
MAX_RETURNS = 8
MAX_DELAY = DAY
# Details of NEEDS_PROCESS. They are saved, and later starts recognize the bar by them.
OWN_CONNECTIONS = "each run needs a database connection of its own; use psycopg_pool, or set max_running or -c"
FAILING_POOL = (
    "its connection pool may raise an error when it is empty; set begins_green if the pool waits instead, or if "
    "max_running is at most its size"
)


class Place(enum.StrEnum):
    CHILDREN = enum.auto()
    GREEN = enum.auto()
    BARRED = enum.auto()


class Cause(enum.StrEnum):
    """The values are saved, and sent to other workers and to the commands."""

    NEW = enum.auto()
    CHANGED = enum.auto()
    REOPENED = enum.auto()
    COMPUTES = enum.auto()
    INCONCLUSIVE = enum.auto()
    LARGE = enum.auto()
    BLOCKS = enum.auto()
    WAITS_IN_C = enum.auto()
    SATURATES = enum.auto()
    FAILS = enum.auto()

    BEGINS_GREEN = enum.auto()
    WAS_GREEN = enum.auto()
    EXAMINED = enum.auto()
    MAY_GAIN = enum.auto()
    USES_GEVENT = enum.auto()
    NO_BETTER = enum.auto()
    FAILS_IN_CHILDREN = enum.auto()

    SETTING = enum.auto()
    STARTS_PROCESSES = enum.auto()
    RUNS_OTHER_TASKS = enum.auto()
    REFRESHED_GLOBAL = enum.auto()
    UNKNOWN_INDEX = enum.auto()
    INIT_FAILED = enum.auto()
    UNKNOWN_PYTHON = enum.auto()
    LACKS_CONTEXT = enum.auto()
    SHARES = enum.auto()
    SHARING_ERROR = enum.auto()
    FORK = enum.auto()
    TERMINAL = enum.auto()
    LEAKS = enum.auto()
    NEEDS_PROCESS = enum.auto()


class Rule(NamedTuple):
    """``text`` has a place for the verdict's detail. ``delay`` is how long the verdict stands, the first time."""

    place: Place
    text: str
    delay: float = 0.0


RULES = {
    Cause.NEW: Rule(Place.CHILDREN, "it has not been examined for shared state yet"),
    Cause.CHANGED: Rule(Place.CHILDREN, "{} has changed, so its next runs are examined for shared state"),
    Cause.REOPENED: Rule(
        Place.CHILDREN,
        "the code has changed since it was kept in children, so its next runs are examined for shared state",
    ),
    Cause.COMPUTES: Rule(Place.CHILDREN, "its runs compute too much to gain from green threads"),
    Cause.INCONCLUSIVE: Rule(Place.CHILDREN, "too few of its runs have succeeded to show whether they share state"),
    Cause.LARGE: Rule(Place.CHILDREN, "a child holds {}, which the worker would need too"),
    Cause.BLOCKS: Rule(Place.CHILDREN, "its average run keeps other tasks from running for {} or more", MINUTE / 2),
    # A child cannot see whether these waits have ended, and finding out blocks the worker again.
    Cause.WAITS_IN_C: Rule(Place.CHILDREN, "it has waited inside a C library", HOUR),
    Cause.SATURATES: Rule(Place.CHILDREN, "its backlog needs more than one core", MINUTE / 2),
    # Short at first, because a few bad inputs in a row look the same.
    Cause.FAILS: Rule(Place.CHILDREN, "it fails more often in the worker than in children ({})", MINUTE / 4),
    Cause.BEGINS_GREEN: Rule(Place.GREEN, "it has been green from the start ({})"),
    Cause.WAS_GREEN: Rule(Place.GREEN, "it has run green before, and its present code is examined once it is busy"),
    Cause.EXAMINED: Rule(Place.GREEN, "no shared state was found in {}"),
    Cause.MAY_GAIN: Rule(Place.GREEN, "its recent runs suggest that it gains from green threads"),
    Cause.USES_GEVENT: Rule(Place.GREEN, "it uses gevent or eventlet itself, and child processes are not patched"),
    Cause.NO_BETTER: Rule(Place.GREEN, "it does no better in children ({})"),
    Cause.FAILS_IN_CHILDREN: Rule(Place.GREEN, "it has failed since it moved to children ({})", 10 * MINUTE),
    Cause.SETTING: Rule(Place.BARRED, "isolation = process"),
    Cause.STARTS_PROCESSES: Rule(Place.BARRED, "its code uses {}"),
    Cause.RUNS_OTHER_TASKS: Rule(Place.BARRED, "it runs the code of any other task"),
    Cause.REFRESHED_GLOBAL: Rule(Place.BARRED, "{}, so they stay together"),
    Cause.UNKNOWN_INDEX: Rule(Place.BARRED, "worker_process_init has failed for the index of the worker's own process"),
    Cause.INIT_FAILED: Rule(Place.BARRED, "worker_process_init has failed when this worker started ({})"),
    Cause.UNKNOWN_PYTHON: Rule(Place.BARRED, "greenworker cannot examine its code on this version of Python"),
    Cause.LACKS_CONTEXT: Rule(Place.BARRED, "it uses {}, which is set at startup and which green runs would lack"),
    Cause.SHARES: Rule(Place.BARRED, "concurrent runs overwrite shared state, or take turns with it ({})"),
    Cause.SHARING_ERROR: Rule(Place.BARRED, 'it fails in a shared process (a run has failed with "{}")'),
    Cause.FORK: Rule(Place.BARRED, "a run has forked or used multiprocessing"),
    Cause.TERMINAL: Rule(Place.BARRED, "a run has opened a pseudo-terminal"),
    Cause.LEAKS: Rule(Place.BARRED, "its runs have made the worker grow ({})"),
    Cause.NEEDS_PROCESS: Rule(Place.BARRED, "it cannot run in green threads ({})"),
}
EDITED = frozenset({Cause.CHANGED, Cause.REOPENED})  # these are examined without being busy
UNDECIDED = EDITED | {Cause.NEW, Cause.COMPUTES, Cause.INCONCLUSIVE, Cause.LARGE}
SENT_BACK = frozenset({Cause.BLOCKS, Cause.WAITS_IN_C, Cause.SATURATES, Cause.FAILS})
UNDONE = frozenset({Cause.NO_BETTER, Cause.FAILS_IN_CHILDREN})
# These follow from the settings, the code and this worker's start. No run changes them, and they are not saved.
FIXED = frozenset(
    {
        Cause.SETTING,
        Cause.STARTS_PROCESSES,
        Cause.RUNS_OTHER_TASKS,
        Cause.REFRESHED_GLOBAL,
        Cause.UNKNOWN_INDEX,
        Cause.INIT_FAILED,
        Cause.UNKNOWN_PYTHON,
        Cause.LACKS_CONTEXT,
    }
)
LEARNED = frozenset(Cause) - UNDECIDED - FIXED - {Cause.BEGINS_GREEN}  # worth saving, and telling other workers


class Verdict(NamedTuple):
    """One row of the table."""

    cause: Cause
    detail: str = ""
    since: float = 0.0
    returns: int = 0  # how often the name has lately been sent back to children
    version: str = ""  # of the code that has been examined or barred: see ``task_code.code_version``
    cpu: float = 0.0  # the seconds for which a typical run in a child has computed, or 0 if that is not known
    waited: float = 0.0  # and those for which it has waited
    hazard: Hazard | None = None
    footprint: Footprint = MappingProxyType({})  # empty if no run was examined
    warm_up: float | None = None  # the seconds that its first run in a process takes longer, if that is known
    globals_version: str = ""  # see ``choices.globals_versions``; empty up to 0.10.0

    @property
    def place(self) -> Place:
        return RULES[self.cause].place

    @property
    def reason(self) -> str:
        return RULES[self.cause].text.format(self.detail)

    @property
    def how_bar_ends(self) -> str:
        """A sentence to follow the reason of a saved bar, which outlasts a cure outside its function, or ""."""
        if self.hazard is None or not self.hazard.checksum:
            return ""
        return f". If you have cured that elsewhere, edit {self.hazard.function}() too: a new comment ends the bar"

    @property
    def stands_until(self) -> float:
        """The end of its delay."""
        growth: int = DELAY_FACTOR ** max(0, self.returns - 1)
        return self.since + min(MAX_DELAY, RULES[self.cause].delay * growth)

    @property
    def retry_at(self) -> float | None:
        """When a name that was sent back may return."""
        return self.stands_until if self.cause in SENT_BACK else None

    def describe(self) -> dict[str, str | float | None]:
        """Return it for the commands and the dashboard."""
        return {
            "place": self.place.value,
            "cause": self.cause.value,
            "detail": self.detail,
            "reason": self.reason,
            "retry_at": self.retry_at,
        }
