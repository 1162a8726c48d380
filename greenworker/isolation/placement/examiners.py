"""Chooses the child for each task, so that examinations finish and their children then leave.

An *examiner* is a child with an unfinished examination. It needs several runs of the same name, so other names leave
it alone if they can. It also ends up far larger than other children. So when it is done, it is *spent*: tasks avoid
it, and it exits after its idle minute. Not at once, because threads that its runs have left may still be working.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from greenworker.isolation.children.pool import ChildPool
from greenworker.isolation.children.process import ChildProcess
from greenworker.isolation.children.sizes import describe_holding
from greenworker.isolation.placement.candidates import Candidates
from greenworker.isolation.placement.profiles import BRIEF_RUN, Profile
from greenworker.isolation.placement.table import VerdictTable
from greenworker.isolation.placement.verdicts import Cause


class Examiners:
    """``max_children`` returns up to which number a new child is started instead of taking an idle examiner."""

    def __init__(
        self, pool: ChildPool, candidates: Candidates, table: VerdictTable, max_children: Callable[[], int]
    ) -> None:
        self._pool = pool
        self._candidates = candidates
        self._table = table
        self._max_children = max_children
        self._spent: set[ChildProcess] = set()

    def acquire(self, profile: Profile) -> ChildProcess:
        """Return a child for a task, and tell it whether to examine the run. Raise OSError if none can be started."""
        child = self._choose(profile)
        child.examines = self._candidates.is_examined_in(profile, child)
        if child.examines:
            child.is_enlarged = True
            self._spent.discard(child)
        return child

    def _choose(self, profile: Profile) -> ChildProcess:
        examiners = self._candidates.examiners()
        if not (examiners or self._spent):
            return self._pool.acquire()
        self._spent -= {child for child in self._spent.copy() if child.retired}
        own = examiners.get(profile)
        if profile.is_green:  # they all share one
            shared = next((child for each, child in examiners.items() if each.is_green), None)
            return self._pool.acquire(own or shared or next(iter(self._spent.copy()), None))
        # The examination of a name with isolation = process is only for advice, and not worth a child.
        spared = [child for each, child in examiners.items() if each.verdict.cause is not Cause.SETTING]
        if not self._candidates.needs_examination(profile):
            spared += self._spent
        return self._pool.acquire(own, spared, may_add=self._may_add_child(profile))

    def _may_add_child(self, profile: Profile) -> bool:
        is_brief = 0 < profile.failures.longest_success < BRIEF_RUN
        if is_brief and self._candidates.needs_examination(profile):  # it can share an examiner
            return False
        return len(self._pool) < self._max_children()

    def would_displace(self, profile: Profile, busy: int, waits_for_child: Callable[[str], bool]) -> bool:
        """Return whether all children beyond the ``busy`` ones are the examiners of other names whose tasks wait.

        A displaced name would take another one's examiner in turn, and none of them would get its own again.
        """
        wanted = set()
        for other, child in self._candidates.examiners().items():
            if not self._pool.is_idle(child):
                continue
            if other is profile:
                return False
            if waits_for_child(other.name):
                wanted.add(child)
        if not wanted:
            return False
        return busy + len(wanted) >= self._max_children()

    def on_release(self, child: ChildProcess) -> None:
        """Note that a child's task has ended."""
        if child not in self._spent and self.is_spent(child):
            self._spent.add(child)

    def is_spent(self, child: ChildProcess) -> bool:
        """Return whether a child has finished its examinations, and a new one would be better."""
        if not child.is_enlarged:
            return False
        if not self._table.green_names:  # then the children stay, as in prefork
            return False
        if child.serves_port or child in self._candidates.examiners().values():
            return False
        with suppress(OSError):  # it has exited
            if describe_holding(child.pid, child.server_pid):  # a new one would have to load that again
                child.is_enlarged = False
        return child.is_enlarged
