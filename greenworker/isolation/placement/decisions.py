"""``decide``, the one function that changes a verdict: after a run, at a start, after a deploy, or on news from others.

Rules:

* It does no I/O, and reads no clock. Other modules gather the evidence, and compare saved verdicts with the code.
* In doubt, a name runs where Celery would run it. So in a project that was written for prefork, a bar outweighs any
  reason to be green, and in other projects it does not.
* A green verdict belongs to the code that was examined. When a bar ends, the name has to be examined too.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from greenworker.base.units import DAY, HOUR
from greenworker.isolation.placement.verdicts import (
    FAILING_POOL,
    FIXED,
    LEARNED,
    MAX_RETURNS,
    OWN_CONNECTIONS,
    SENT_BACK,
    UNDECIDED,
    UNDONE,
    Cause,
    Place,
    Verdict,
)

FORGET_AFTER = HOUR  # of being green, after which the delays start from the beginning
RETRIAL_INTERVAL = 7 * DAY  # for a verdict that no examination can check, once the code has changed


class Setup(NamedTuple):
    """What holds for all task names of a worker."""

    is_prefork: bool
    can_examine: bool = True
    init_holds: str = ""  # what worker_process_init loads, if that is too large to load in the worker's process too

    @property
    def requires_examination(self) -> bool:
        """Whether a name has to pass an examination before it goes green."""
        return self.is_prefork and self.can_examine


class Saved(NamedTuple):
    """A verdict from an earlier start or from another worker, and how the code that runs here differs from its own."""

    verdict: Verdict
    is_same_project: bool = True  # no file and no package is different
    change: str = ""  # a part of its footprint that is different
    is_finding_gone: bool = False  # the function that its finding names is different, or the task no longer calls it


class Recall(NamedTuple):
    """All ``saved`` verdicts on a name, newest first. ``first`` is what its settings give it; ``now`` a Unix time."""

    saved: Sequence[Saved]
    first: Verdict
    has_run: bool
    now: float


def decide(current: Verdict, event: Verdict | Recall, setup: Setup) -> Verdict:
    """Return the verdict that holds after a proposal or a recall, which is ``current`` itself if nothing changes."""
    if current.cause in FIXED:
        return current
    if isinstance(event, Recall):
        new = _after_recall(current, event, setup)
    else:
        new = _after_proposal(current, event, setup)
    if new.place is Place.GREEN and setup.init_holds:
        return current
    return new


# --- proposals, which come from the runs in this worker


def _after_proposal(current: Verdict, proposed: Verdict, setup: Setup) -> Verdict:
    match current.place:
        case Place.CHILDREN:
            is_accepted = _changes_name_in_children(current, proposed)
        case Place.GREEN:
            is_accepted = _changes_green_name(current, proposed, setup)
        case Place.BARRED:
            is_accepted = _lifts_bar(current, proposed, setup)
    if not is_accepted:
        return current
    version = proposed.version
    if not version and Place.BARRED not in (current.place, proposed.place):
        version = current.version  # the same code is not examined again
    return proposed._replace(returns=_count_returns(current, proposed), version=version)


def _count_returns(current: Verdict, proposed: Verdict) -> int:
    if proposed.cause is Cause.NO_BETTER:  # the last move was a mistake
        return max(0, current.returns - 1)
    if current.place is not Place.GREEN or proposed.place is Place.GREEN:
        return current.returns
    if proposed.since > current.stands_until + FORGET_AFTER:
        return 1
    return min(MAX_RETURNS, current.returns + 1)


def _changes_name_in_children(current: Verdict, proposed: Verdict) -> bool:
    if proposed.place is Place.BARRED or proposed.cause is Cause.USES_GEVENT:
        return True
    if proposed.cause in UNDONE:
        return current.cause in SENT_BACK
    if current.cause in UNDECIDED:
        return proposed.cause is not current.cause
    if proposed.place is Place.GREEN:
        return proposed.since >= current.stands_until
    return (current.cause, proposed.cause) == (Cause.BLOCKS, Cause.WAITS_IN_C)  # a more exact reason


def _changes_green_name(current: Verdict, proposed: Verdict, setup: Setup) -> bool:
    if current.cause is Cause.USES_GEVENT:
        is_firm_finding = proposed.hazard is not None and proposed.hazard.is_firm
        return setup.is_prefork and is_firm_finding
    if proposed.cause is Cause.USES_GEVENT:
        return True
    needs_worker = current.cause is Cause.FAILS_IN_CHILDREN and proposed.since < current.stands_until
    if proposed.place is Place.BARRED:
        return setup.is_prefork or not needs_worker
    if needs_worker:
        return False
    return proposed.cause in SENT_BACK or proposed.cause is Cause.EXAMINED


def _lifts_bar(bar: Verdict, proposed: Verdict, setup: Setup) -> bool:
    if proposed.cause is Cause.NO_BETTER:
        return bar.cause is Cause.SHARING_ERROR
    if setup.is_prefork:
        return False
    return proposed.cause in (Cause.USES_GEVENT, Cause.FAILS_IN_CHILDREN)


# --- saved verdicts, which may be about other code


def _after_recall(current: Verdict, recall: Recall, setup: Setup) -> Verdict:
    """Take over a bar, and any other verdict unless this worker has evidence of its own."""
    recalled = _choose(recall, setup)
    if recalled is None:
        return current
    if recalled.place is Place.BARRED:
        return recalled if _takes_bar(current, recalled, setup) else current
    if current.cause is Cause.USES_GEVENT:
        return current
    if not recall.has_run:
        return recalled
    has_learned_less = current.cause not in LEARNED and recalled.cause in LEARNED
    return recalled if has_learned_less else current


def _takes_bar(current: Verdict, bar: Verdict, setup: Setup) -> bool:
    if current.place is Place.GREEN:
        return _changes_green_name(current, bar, setup)
    return current.place is Place.CHILDREN


def _choose(recall: Recall, setup: Setup) -> Verdict | None:
    """Return a bar that still stands, or else the newest verdict that does, or else what the newest has become."""
    verdicts: list[Verdict] = []
    verdict: Verdict | None
    for saved in recall.saved:
        if saved.verdict.place is Place.BARRED:
            verdict = _bar_in_this_code(saved, recall.now)
        else:
            verdict = _verdict_in_this_code(saved, recall, setup)
        if verdict is None:
            continue
        if verdict.place is not Place.BARRED:
            verdicts.append(verdict)
        elif not any(_lifts_bar(verdict, newer, setup) for newer in verdicts):
            return verdict
    standing = [each for each in verdicts if each.cause in LEARNED]
    return next(iter([*standing, *verdicts]), None)


def _bar_in_this_code(saved: Saved, now: float) -> Verdict:
    bar = saved.verdict
    if bar.hazard is not None and bar.hazard.checksum:  # the finding names a function
        has_ended = saved.is_finding_gone
    elif saved.is_same_project:
        has_ended = False
    elif bar.hazard is not None or bar.detail in (OWN_CONNECTIONS, FAILING_POOL):
        has_ended = True  # an examination has found it, and would again
    else:
        has_ended = now > bar.since + RETRIAL_INTERVAL
    return Verdict(Cause.REOPENED, footprint=bar.footprint) if has_ended else bar


def _verdict_in_this_code(saved: Saved, recall: Recall, setup: Setup) -> Verdict | None:
    verdict = saved.verdict
    needs_worker = verdict.cause in (Cause.USES_GEVENT, Cause.FAILS_IN_CHILDREN)
    rests_on_examination = setup.requires_examination and verdict.place is Place.GREEN and not needs_worker
    if rests_on_examination:
        if not verdict.footprint:  # it comes from a worker with other settings
            return None
        if saved.change:
            return _after_change(saved, recall.first)
    if saved.is_same_project:
        return verdict
    is_due_for_retrial = verdict.cause is Cause.USES_GEVENT and recall.now > verdict.since + RETRIAL_INTERVAL
    if verdict.cause is Cause.EXAMINED or is_due_for_retrial:
        return verdict._replace(cause=Cause.WAS_GREEN, version="")
    return verdict


def _after_change(saved: Saved, first: Verdict) -> Verdict:
    """With ``begins_green``, the user vouches for the new code too."""
    verdict = first if first.place is Place.GREEN else Verdict(Cause.CHANGED, saved.change)
    old = saved.verdict
    return verdict._replace(cpu=old.cpu, waited=old.waited, footprint=old.footprint)
