"""Decides from a worker's settings how many child processes it may have. docs/reference/processes.md has the table.

At run time, the memory budget (``allowance``) and the size of the children (``sizes``) may allow fewer.
"""

from __future__ import annotations

from greenworker.base.records import record
from greenworker.settings.baseline import MAX_PREFORK_CONCURRENCY, Baseline, has_fixed_concurrency
from greenworker.settings.model import Settings
from greenworker.settings.named import AUTO, PROCESS

CHILDREN_PER_CPU = 4
CONNECTION_SHARE = 0.75  # of [worker] database_connections that children may take by default


@record
class ChildPlan:
    """The numbers of children of one worker process."""

    most: int
    baseline: int  # these may run at once, however much they compute. Only ``assured`` can mean fewer
    follows_slots: bool = False  # each slot has a child, so autoscaling and pool_grow change ``most``
    computing: int | None = None  # how many beyond the baseline may compute at once; None if all
    assured: int | None = None  # how many may run whatever the memory budget says; None if all
    keeps_to_baseline: bool = False  # the names with isolation = auto get only the baseline, and the extra children
    shared_connections: int | None = None  # how many count towards database_connections; None if all


def plan_children(
    settings: Settings, baseline: Baseline, *, cores: int, uses_django: bool, starts_in_children: bool
) -> ChildPlan:
    """Return how many children one worker process may have, and how many of them the memory budget cannot take away.

    ``baseline`` is what Celery would provide for the same flags, and ``least`` turns that into a number of children.
    With ``starts_in_children``, some task names have ``isolation = auto`` and begin in children.
    """
    worker = settings.worker
    own_cores = _share(cores, settings)
    least = _baseline_children(settings, baseline, own_cores)
    if worker.children is not None:
        return ChildPlan(_share(worker.children, settings), least)
    if has_child_per_slot(settings, baseline):
        return ChildPlan(worker.slots.maximum, least, follows_slots=True)

    # Otherwise there is a default number, which -c or --min-concurrency may raise.
    connections = _share(int(CONNECTION_SHARE * worker.database_connections), settings)
    default = _share(CHILDREN_PER_CPU * cores, settings)
    wanted = _wanted_by_flags(settings, baseline, least)
    if uses_django:  # each child may hold a connection
        default = min(default, connections)
        # A flag may exceed the default number of connections, but not a number that the user has set.
        if not settings.origin("worker", "database_connections").is_default:
            wanted = min(wanted, connections)
    is_raised = wanted > default
    # Children beyond ``assured`` start only if they fit into the memory budget, even if that leaves fewer than
    # ``least``. None means that the budget does not limit them.
    if starts_in_children:
        assured: int | None = min(own_cores, least, default)
    elif is_raised:  # The children that a flag adds must fit into the memory budget.
        assured = default
    else:
        assured = None
    return ChildPlan(
        most=max(default, wanted),
        baseline=least,
        computing=own_cores,
        assured=assured,
        keeps_to_baseline=baseline.is_prefork and not baseline.is_given,
        shared_connections=connections if is_raised else None,  # those that -c adds bring their own
    )


def has_child_per_slot(settings: Settings, baseline: Baseline) -> bool:
    """Return whether the concurrency is meant as a number of processes."""
    if settings.task.isolation != PROCESS or not has_fixed_concurrency(settings):
        return False
    return baseline.is_prefork_sized or _has_explicit_processes(settings)


def _baseline_children(settings: Settings, baseline: Baseline, cores: int) -> int:
    """Return ``ChildPlan.baseline``: how many children may run at once, however much they compute.

    The first case that applies decides:

    * ``isolation = process`` has been set: the baseline concurrency.
    * Celery would use prefork for this project: as many as prefork would start.
    * ``--min-concurrency`` is set, and the baseline is small enough to be a number of processes: the baseline.
    * Otherwise: one for each of this worker process's ``cores``.
    """
    if _has_explicit_processes(settings):
        return baseline.concurrency
    if baseline.is_prefork:
        return baseline.processes
    if baseline.is_prefork_sized and settings.worker.min_concurrency is not None:
        return baseline.concurrency
    return cores


def _wanted_by_flags(settings: Settings, baseline: Baseline, least: int) -> int:
    """Return the children that ``-c`` or ``--min-concurrency`` asks for."""
    if baseline.is_prefork_sized:  # The number is small enough to be meant as processes.
        return baseline.concurrency
    if baseline.is_prefork and baseline.is_given and settings.task.isolation == AUTO:
        # A larger number is meant for green threads. It gets as many children as the largest one for processes would.
        return max(least, min(baseline.concurrency, _share(MAX_PREFORK_CONCURRENCY, settings)))
    return least


def _has_explicit_processes(settings: Settings) -> bool:
    """Return whether ``isolation = process`` has been set, so that even a large concurrency is meant for processes."""
    is_implied = settings.celery_pool is not None and not settings.origin("task", "isolation").is_set_by_operator
    return settings.task.isolation == PROCESS and not is_implied


def _share(total: int, settings: Settings) -> int:
    """Return one worker process's share."""
    return max(1, total // (settings.worker.processes or 1))
