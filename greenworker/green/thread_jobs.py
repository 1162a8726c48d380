"""Lets a function that is handed to a thread work for the task that hands it over.

A thread inherits the task that starts it, but the threads of a global pool go on to serve all others.
The running jobs are recorded, so that ``inspect stacks`` can show them with their task.
"""

from __future__ import annotations

import functools
import pkgutil
import sys
from collections.abc import Callable
from itertools import takewhile
from types import FrameType
from typing import Any

from greenworker.base.current import current_run, for_current_task
from greenworker.green.patching import call_when_imported
from greenworker.green.stacks import Location, all_thread_stacks, is_project_frame, locations_of, stack_from

# The owner, its functions, and the position of the job among their arguments
ENTRY_POINTS = (
    ("concurrent.futures:ThreadPoolExecutor", "submit", 1),
    ("concurrent.futures:Future", "add_done_callback", 1),
    ("multiprocessing.pool:ThreadPool", "apply_async map map_async starmap starmap_async imap imap_unordered", 1),
    ("gevent.threadpool:ThreadPool", "spawn", 1),
    ("eventlet.tpool:", "execute", 0),
)
POOL_KEYWORDS = frozenset({"func", "callback", "error_callback"})  # the others pass their keywords on to the job

_running: dict[FrameType, tuple[object, Any]] = {}  # by the frame of ``_run_job``: the task's run, and the greenlet


@functools.cache
def attribute_jobs_to_submitters() -> None:
    """Patch the ENTRY_POINTS as their modules are imported. Idempotent."""
    for path, names, position in ENTRY_POINTS:
        call_when_imported(path.partition(":")[0], functools.partial(_patch, path, names, position))


def _patch(path: str, names: str, position: int) -> None:
    owner = pkgutil.resolve_name(path)
    keywords = POOL_KEYWORDS if path.startswith("multiprocessing.") else frozenset()
    for name in names.split():
        setattr(owner, name, _carrying(getattr(owner, name), position, keywords))


def _carrying(original: Any, position: int, keywords: frozenset[str]) -> Any:
    @functools.wraps(original)
    def hand_over(*args: Any, **kwargs: Any) -> Any:
        if args and _is_interpreter_pool(args[0]):
            return original(*args, **kwargs)
        arguments = list(args)
        if position < len(args):
            arguments[position] = _for_submitter(args[position])
        for keyword in keywords.intersection(kwargs):
            kwargs[keyword] = _for_submitter(kwargs[keyword])
        return original(*arguments, **kwargs)

    return hand_over


def _is_interpreter_pool(pool: object) -> bool:
    """It inherits ``submit`` from ThreadPoolExecutor, but pickles its jobs, and a run cannot be pickled."""
    module = sys.modules.get("concurrent.futures.interpreter")
    return isinstance(pool, getattr(module, "InterpreterPoolExecutor", ()))


def _for_submitter(job: Any) -> Any:
    is_tracked = callable(job) and current_run() is not None
    return for_current_task(functools.partial(_run_job, job) if is_tracked else job)


def _run_job(job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    from greenlet import getcurrent  # a worker with native threads need not load it

    _running[sys._getframe()] = current_run(), getcurrent()
    try:
        return job(*args, **kwargs)
    finally:
        del _running[sys._getframe()]


def job_stacks(run: object) -> list[list[Location]]:
    """Return where each thread is that runs a job for a green run, innermost first."""
    jobs = {frame: greenlet for frame, (owner, greenlet) in _running.copy().items() if owner is run}
    stacks = [stack_from(greenlet.gr_frame) for greenlet in jobs.values()]
    if not all(stacks):  # a greenlet has no frame while it runs, as in a native thread
        stacks += all_thread_stacks()
    own = [stack for stack in stacks if not jobs.keys().isdisjoint(stack)]
    return [locations_of(takewhile(lambda frame: frame not in jobs, stack)) for stack in own]


def other_thread_stacks(thread: int) -> list[list[Location]]:
    """Like ``job_stacks``, in a process that runs one task in ``thread``, so that all jobs are that task's."""
    stacks = all_thread_stacks(without=thread)
    return [locations_of(stack) for stack in stacks if any(map(_is_job_frame, stack))]


def _is_job_frame(frame: FrameType) -> bool:
    is_work_item = (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("concurrent.futures.thread", "run")
    return is_work_item or is_project_frame(frame)
