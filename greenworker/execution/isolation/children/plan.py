"""Decides from a worker's settings how many child processes it may have. See also docs/reference/processes.md."""

from __future__ import annotations

from greenworker.base.records import record
from greenworker.settings.baseline import has_default_concurrency, has_fixed_concurrency
from greenworker.settings.model import Settings


@record
class ChildPlan:
    """The numbers of children of one worker process."""

    most: int
    assured: int  # any more start only if they fit into the memory budget: see ``allowance``
    follows_slots: bool = False  # each slot has a child, so autoscaling and pool_grow change ``most``
    is_default: bool = False  # no setting has chosen ``most``


def plan_children(settings: Settings, *, cores: int, is_default_green: bool) -> ChildPlan:
    """With ``is_default_green``, the concurrency is meant for green threads, and says nothing about children."""
    worker = settings.worker
    if worker.children is not None:
        children = _share(worker.children, settings)
        return ChildPlan(children, assured=children)
    own_cores = _share(cores, settings)
    if is_default_green:
        return ChildPlan(own_cores, assured=own_cores, is_default=True)
    if not has_fixed_concurrency(settings):
        return ChildPlan(own_cores, assured=own_cores, is_default=True)
    most = worker.slots.maximum
    is_default = has_default_concurrency(settings)
    return ChildPlan(most, assured=min(own_cores, most), follows_slots=True, is_default=is_default)


def _share(total: int, settings: Settings) -> int:
    """Return one worker process's share."""
    return max(1, total // (settings.worker.processes or 1))
