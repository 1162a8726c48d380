"""What Celery would provide for the same flags. An automatic rule may add to that, and must not provide less."""

from __future__ import annotations

from greenworker.base.records import record
from greenworker.base.resources import cpu_count
from greenworker.settings.kinds import AutoSlots
from greenworker.settings.model import Settings

MAX_PREFORK_CONCURRENCY = 64  # a larger -c is meant for green threads


@record
class Baseline:
    """The baseline of one worker process. With ``--processes``, each has its share of the total."""

    concurrency: int  # the tasks at once that are known to be safe: -c, --min-concurrency, or one per core
    is_given: bool  # the operator or the project has chosen that number
    is_prefork_sized: bool  # it is given, and prefork could have run as many processes


def baseline_of(settings: Settings) -> Baseline:
    """Return the baseline of a worker process, from settings that are already reduced to its share."""
    worker = settings.worker
    processes = worker.processes or 1
    if has_fixed_concurrency(settings):
        concurrency = worker.slots.maximum
    elif worker.min_concurrency is not None:
        concurrency = worker.min_concurrency
    else:
        return Baseline(max(1, cpu_count() // processes), is_given=False, is_prefork_sized=False)
    return Baseline(concurrency, is_given=True, is_prefork_sized=concurrency * processes <= MAX_PREFORK_CONCURRENCY)


def has_fixed_concurrency(settings: Settings) -> bool:
    """Return whether the operator or the project has set a number of slots, or a range for autoscaling."""
    worker = settings.worker
    is_number = not (settings.origin("worker", "concurrency").is_default or isinstance(worker.concurrency, AutoSlots))
    return worker.autoscale is not None or is_number
