"""Lets a function that is handed to a thread work for the task that hands it over.

A thread inherits the task that starts it, but the threads of a global pool go on to serve all others.
"""

from __future__ import annotations

import functools
import pkgutil
from typing import Any

from greenworker.base.current import for_current_task
from greenworker.green.patching import call_when_imported

# The owner, its functions, and the position of the job among their arguments
ENTRY_POINTS = (
    ("concurrent.futures:ThreadPoolExecutor", "submit", 1),
    ("concurrent.futures:Future", "add_done_callback", 1),
    ("multiprocessing.pool:ThreadPool", "apply_async map map_async starmap starmap_async imap imap_unordered", 1),
    ("gevent.threadpool:ThreadPool", "spawn", 1),
    ("eventlet.tpool:", "execute", 0),
)
POOL_KEYWORDS = frozenset({"func", "callback", "error_callback"})  # the others pass their keywords on to the job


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
        arguments = list(args)
        if position < len(args):
            arguments[position] = for_current_task(args[position])
        for keyword in keywords.intersection(kwargs):
            kwargs[keyword] = for_current_task(kwargs[keyword])
        return original(*arguments, **kwargs)

    return hand_over
