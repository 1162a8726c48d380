"""Where the tasks of a name run, and why: the table of causes, and the one function that changes a verdict.

Rules:

* A name is *in children*, *green* or *barred*. Barred names run in children too, but are no candidates for green.
* Other modules only gather evidence, and propose a verdict. ``decide`` accepts or refuses it. It does no I/O, and
  reads no clock: times are the Unix times in the verdicts.
* In doubt, a name runs where Celery would run it. So in a project that was written for prefork, a bar outweighs any
  reason to be green, and in other projects it does not.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from greenworker.base.units import DAY, HOUR, MINUTE
from greenworker.sharing.hazards import Hazard

DELAY_FACTOR = 4  # for each time that a name is sent back
MAX_RETURNS = 8
MAX_DELAY = DAY
FORGET_AFTER = HOUR  # of being green, after which the delays start from the beginning


class Place(enum.StrEnum):
    CHILDREN = enum.auto()
    GREEN = enum.auto()
    BARRED = enum.auto()


class Cause(enum.StrEnum):
    """The values are saved, and sent to other workers and to the commands."""

    NEW = enum.auto()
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
    SHARES = enum.auto()
    SHARING_ERROR = enum.auto()
    FORK = enum.auto()
    TERMINAL = enum.auto()
    LEAKS = enum.auto()


class Rule(NamedTuple):
    """``text`` has a place for the verdict's detail. ``delay`` is how long the verdict stands, the first time."""

    place: Place
    text: str
    delay: float = 0.0


RULES = {
    Cause.NEW: Rule(Place.CHILDREN, "it has not run often enough to be examined"),
    Cause.COMPUTES: Rule(Place.CHILDREN, "its runs compute too much to gain from green threads"),
    Cause.INCONCLUSIVE: Rule(
        Place.CHILDREN, "too few of its examined runs have ended without an error or an open suspicion"
    ),
    Cause.LARGE: Rule(Place.CHILDREN, "a child holds {}, which the worker would need too"),
    Cause.BLOCKS: Rule(Place.CHILDREN, "its average run keeps other tasks from running for {} or more", MINUTE / 2),
    # A child cannot see whether these waits have ended, and finding out blocks the worker again.
    Cause.WAITS_IN_C: Rule(Place.CHILDREN, "it has waited inside a C library", HOUR),
    Cause.SATURATES: Rule(Place.CHILDREN, "its backlog needs more than one core", MINUTE / 2),
    # Short at first, because a few bad inputs in a row look the same.
    Cause.FAILS: Rule(Place.CHILDREN, "it fails more often in the worker than in children ({})", MINUTE / 4),
    Cause.BEGINS_GREEN: Rule(Place.GREEN, "it begins green ({})"),
    Cause.WAS_GREEN: Rule(Place.GREEN, "it has run green before, and its present code is examined once it is busy"),
    Cause.EXAMINED: Rule(Place.GREEN, "nothing found in {}"),
    Cause.MAY_GAIN: Rule(Place.GREEN, "its recent runs suggest that it gains from green threads"),
    Cause.USES_GEVENT: Rule(Place.GREEN, "it uses gevent or eventlet itself, and child processes are not patched"),
    Cause.NO_BETTER: Rule(Place.GREEN, "it does no better in children ({})"),
    Cause.FAILS_IN_CHILDREN: Rule(Place.GREEN, "it has failed since it moved to children ({})", 10 * MINUTE),
    Cause.SETTING: Rule(Place.BARRED, "isolation = process"),
    Cause.STARTS_PROCESSES: Rule(Place.BARRED, "its code uses {}"),
    Cause.RUNS_OTHER_TASKS: Rule(Place.BARRED, "it runs the code of any other task"),
    Cause.REFRESHED_GLOBAL: Rule(Place.BARRED, "{}, so they stay together"),
    Cause.UNKNOWN_INDEX: Rule(Place.BARRED, "worker_process_init has failed for the index of the worker's own process"),
    Cause.SHARES: Rule(Place.BARRED, "concurrent runs overwrite shared state, or take turns with it ({})"),
    Cause.SHARING_ERROR: Rule(Place.BARRED, 'it fails in a shared process (a run has failed with "{}")'),
    Cause.FORK: Rule(Place.BARRED, "a run has forked or used multiprocessing"),
    Cause.TERMINAL: Rule(Place.BARRED, "a run has opened a pseudo-terminal"),
    Cause.LEAKS: Rule(Place.BARRED, "its runs have made the worker grow ({})"),
}
UNDECIDED = frozenset({Cause.NEW, Cause.COMPUTES, Cause.INCONCLUSIVE, Cause.LARGE})
SENT_BACK = frozenset({Cause.BLOCKS, Cause.WAITS_IN_C, Cause.SATURATES, Cause.FAILS})
UNDONE = frozenset({Cause.NO_BETTER, Cause.FAILS_IN_CHILDREN})
# These follow from the settings and the code, so no run changes them.
FIXED = frozenset(
    {Cause.SETTING, Cause.STARTS_PROCESSES, Cause.RUNS_OTHER_TASKS, Cause.REFRESHED_GLOBAL, Cause.UNKNOWN_INDEX}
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

    @property
    def place(self) -> Place:
        return RULES[self.cause].place

    @property
    def reason(self) -> str:
        return RULES[self.cause].text.format(self.detail)

    @property
    def stands_until(self) -> float:
        """The end of its delay."""
        growth: int = DELAY_FACTOR ** max(0, self.returns - 1)
        return self.since + min(MAX_DELAY, RULES[self.cause].delay * growth)

    def describe(self) -> dict[str, str | float | None]:
        """Return it for the commands and the dashboard. ``retry_at`` is when a name that was sent back may return."""
        return {
            "place": self.place.value,
            "cause": self.cause.value,
            "detail": self.detail,
            "reason": self.reason,
            "retry_at": self.stands_until if self.cause in SENT_BACK else None,
        }


def decide(current: Verdict, proposed: Verdict, *, is_prefork: bool) -> Verdict:
    """Return the verdict that holds after a proposal, which is ``current`` itself if the proposal is refused."""
    match current.place:
        case Place.CHILDREN:
            is_accepted = _changes_name_in_children(current, proposed)
        case Place.GREEN:
            is_accepted = _changes_green_name(current, proposed, is_prefork)
        case Place.BARRED:
            is_accepted = _lifts_bar(current, proposed, is_prefork)
    if not is_accepted:
        return current
    returns = current.returns
    if current.place is Place.GREEN and proposed.place is not Place.GREEN:
        is_forgotten = proposed.since > current.stands_until + FORGET_AFTER
        returns = 1 if is_forgotten else min(MAX_RETURNS, returns + 1)
    elif proposed.cause is Cause.NO_BETTER:
        returns = max(0, returns - 1)
    examined_version = "" if current.place is Place.BARRED else current.version
    return proposed._replace(returns=returns, version=proposed.version or examined_version)


def _changes_name_in_children(current: Verdict, proposed: Verdict) -> bool:
    if proposed.place is Place.BARRED or proposed.cause is Cause.USES_GEVENT:
        return True
    if current.cause in UNDECIDED:
        return proposed.cause is not current.cause and proposed.cause not in UNDONE
    if proposed.place is Place.GREEN:
        return proposed.cause in UNDONE or proposed.since >= current.stands_until
    return current.cause is Cause.BLOCKS and proposed.cause is Cause.WAITS_IN_C


def _changes_green_name(current: Verdict, proposed: Verdict, is_prefork: bool) -> bool:
    if current.cause is Cause.USES_GEVENT:
        return is_prefork and proposed.hazard is not None and proposed.hazard.is_firm
    if proposed.cause is Cause.USES_GEVENT:
        return True
    if current.cause is Cause.FAILS_IN_CHILDREN and proposed.since < current.stands_until:
        return is_prefork and proposed.place is Place.BARRED
    return proposed.place is Place.BARRED or proposed.cause in SENT_BACK or proposed.cause is Cause.EXAMINED


def _lifts_bar(current: Verdict, proposed: Verdict, is_prefork: bool) -> bool:
    if current.cause in FIXED:
        return False
    if proposed.cause is Cause.NO_BETTER:
        return current.cause is Cause.SHARING_ERROR
    return not is_prefork and proposed.cause in (Cause.USES_GEVENT, Cause.FAILS_IN_CHILDREN)
