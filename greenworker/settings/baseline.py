"""What Celery would provide for the same flags. An automatic rule may add to that, and must not provide less."""

from __future__ import annotations

from greenworker.base.records import record
from greenworker.base.resources import cpu_count
from greenworker.settings.celery_defaults import AUTO_ORIGINS, CELERY_DEFAULT
from greenworker.settings.model import Origin, Settings

MAX_PREFORK_CONCURRENCY = 64  # a larger -c is meant for green threads
CELERY_PREFETCH_MULTIPLIER = 4
PREFORK = "prefork"
PATCHED_POOLS = ("gevent", "eventlet")
THREAD_POOLS = (*PATCHED_POOLS, "threads")
DJANGO_DEFAULT = Origin("project", "the default for Django's tasks")  # of their concurrency


@record
class Baseline:
    """The baseline of one worker process. With ``--processes``, each has its share of the total."""

    concurrency: int  # the tasks at once that are known to be safe: -c, or one per core
    is_prefork_sized: bool  # that number is set, and prefork could have run as many processes
    pool: str | None  # the pool that Celery would use, or None if the app is not a Celery project
    tasks_at_once: int  # what Celery would run: ``concurrency``, but the children if that is too large for prefork
    messages: int  # the unacknowledged messages that Celery would hold

    @property
    def is_prefork(self) -> bool:
        """Whether this is a Celery project whose tasks would each have a process to themselves."""
        return self.pool == PREFORK

    @property
    def is_threaded(self) -> bool:
        """Whether Celery would run all tasks side by side in one process, on green or native threads."""
        return self.pool in THREAD_POOLS

    @property
    def is_patched(self) -> bool:
        """Whether Celery would run the tasks on green threads."""
        return self.pool in PATCHED_POOLS

    @property
    def processes(self) -> int:
        """The number of processes in which Celery would run tasks."""
        return self.tasks_at_once if self.is_prefork else 1


def baseline_of(settings: Settings) -> Baseline:
    """Return the baseline of a worker process, from settings that are already reduced to its share."""
    processes = settings.worker.processes or 1
    cores = max(1, cpu_count() // processes)
    given = settings.worker.slots.maximum if has_fixed_concurrency(settings) else None
    concurrency = given or cores
    is_prefork_sized = given is not None and given * processes <= MAX_PREFORK_CONCURRENCY
    if settings.celery_pool == "solo":
        tasks_at_once = 1
    elif is_prefork_sized or settings.celery_pool in THREAD_POOLS:
        tasks_at_once = concurrency
    else:
        children = (settings.worker.children or 0) // processes
        tasks_at_once = max(cores, min(children, MAX_PREFORK_CONCURRENCY))
    return Baseline(
        concurrency=concurrency,
        is_prefork_sized=is_prefork_sized,
        pool=settings.celery_pool,
        tasks_at_once=tasks_at_once,
        messages=int(tasks_at_once * _prefetch_multiplier(settings)),
    )


def _prefetch_multiplier(settings: Settings) -> float:
    if settings.worker.disable_prefetch:
        return 1
    if settings.origin("worker", "prefetch_multiplier").is_default:
        return CELERY_PREFETCH_MULTIPLIER
    return settings.worker.prefetch_multiplier


def has_one_slot(settings: Settings) -> bool:
    """Return whether the operator or the project has asked for ``-c 1``."""
    worker = settings.worker
    is_chosen = has_fixed_concurrency(settings) and not has_default_concurrency(settings)
    return is_chosen and worker.slots.maximum == 1 and (worker.processes or 1) == 1


def has_fixed_concurrency(settings: Settings) -> bool:
    """Return whether a setting or Celery's default gives a number of slots, or a range for autoscaling."""
    return settings.worker.autoscale is not None or not settings.origin("worker", "concurrency").is_default


def has_default_concurrency(settings: Settings) -> bool:
    """Return whether this is a Celery project for which nobody has chosen a number, so that it has one per core."""
    is_per_core = settings.origin("worker", "concurrency") in (CELERY_DEFAULT, *AUTO_ORIGINS)
    return is_per_core and settings.worker.autoscale is None


def has_django_concurrency(settings: Settings) -> bool:
    """Return whether these are Django's tasks, and run one at a time only because nobody has chosen a number."""
    return settings.origin("worker", "concurrency") == DJANGO_DEFAULT


def has_native_pool(settings: Settings) -> bool:
    """Return whether the operator has named a pool without green threads."""
    return settings.worker.pool not in PATCHED_POOLS and not settings.origin("worker", "pool").is_default


def switches_as_in_celery(settings: Settings) -> bool:
    """Return whether this is a Celery project on a green pool of its choice, and is not said to be thread-safe."""
    return settings.celery_pool in PATCHED_POOLS and not settings.task.thread_safe


def asks_for_process(settings: Settings) -> bool:
    """Return whether a prefork project has a flag that only a process can honor."""
    return settings.celery_pool == PREFORK and (settings.worker.max_tasks_per_child == 1 or has_one_slot(settings))


def may_run_green(settings: Settings) -> bool:
    """Return whether the flags leave room for green tasks. With ``-c 1``, a project probably counts on its process."""
    has_chosen_one_slot = has_one_slot(settings) and not has_django_concurrency(settings)
    return not (has_native_pool(settings) or has_chosen_one_slot or settings.worker.max_tasks_per_child == 1)
