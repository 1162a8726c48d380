"""Reads the stacks of other threads and greenlets, and logs without taking locks.

The watchdog threads use this module. They must never block on a lock, and logging's handlers take locks.

Rule: the stack of another thread is walked only through this module, which does that in a single C call. With Python
code between the steps, the thread could return or switch greenlets, and free the frames that are being read.
"""

from __future__ import annotations

import contextlib
import logging
import select
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate, chain, islice, pairwise, repeat, takewhile
from operator import methodcaller
from types import FrameType
from typing import Any

from greenworker.base.threads import run_with_restart
from greenworker.green.base import Backend

if sys.platform != "win32":
    import posix

logger = logging.getLogger(__name__)

# Packages whose frames lie between the executor and a task's body: the worker, tracers, and decorators.
_WRAPPERS = frozenset(
    {"greenworker", "celery", "ddtrace", "newrelic", "opentelemetry", "sentry_sdk", *sys.stdlib_module_names}
)
_STANDARD_LIBRARY = traceback.__file__.rpartition("/")[0] + "/"
_LOOP_MODULES = ("asyncio.", "selectors", "greenworker.green.", "gevent.", "eventlet.")
type Location = tuple[str, int, str]  # a frame's file, line and function
IMPORTING = ", importing "  # in a location, before the name of the module
IMPORT_ADVICE = "import that module at startup, for example with [worker] include"
STANDARD_ERROR = 2
WRITE_TIMEOUT = 0.5  # seconds to wait for a slow reader of stderr


def thread_stack(thread: int) -> list[FrameType]:
    """Return the frames of the thread with this ident, innermost first, or an empty list if there is no such thread.

    The whole stack is read in a single C call, so the thread can neither return nor switch greenlets in the meantime.
    """
    return _walk(map(methodcaller("get", thread), islice(iter(sys._current_frames, None), 1)))


def all_thread_stacks(without: int | None = None) -> list[list[FrameType]]:
    """Return the ``thread_stack`` of each native thread."""
    return [thread_stack(thread) for thread in sys._current_frames() if thread != without]


def locations_of(stack: Iterable[FrameType]) -> list[Location]:
    """Return the file, line and function of each frame."""
    return [(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name) for frame in stack]


def stack_from(frame: FrameType | None) -> list[FrameType]:
    """Return ``frame`` and its callers, innermost first. The frame may belong to any thread or greenlet."""
    return _walk([frame])


def _walk(innermost: Iterable[Any]) -> list[FrameType]:
    return list(takewhile(bool, accumulate(chain(innermost, repeat("f_back")), getattr)))


def get_local(frame: FrameType, name: str) -> Any:
    """Return a local variable of one of greenworker's own frames, in any thread, or None if it is unset.

    Never use this on a task's frames: reading ``f_locals`` keeps its values alive and finalizes those of the previous
    read.
    """
    return frame.f_locals.get(name)


def with_coroutine(stack: list[tuple[FrameType, int]]) -> list[tuple[FrameType, int]]:
    """If these frames and line numbers end in an idle asyncio loop, replace that with the coroutine that it runs."""
    for depth, (frame, _) in enumerate(stack):
        if not str(frame.f_globals.get("__name__")).startswith(_LOOP_MODULES):
            break  # it waits in its own code, and not in an idle asyncio loop
        if frame.f_code.co_name == "run_until_complete":
            return _awaited_by(get_local(frame, "future")) + stack[depth:]
    return stack


def _awaited_by(future: Any) -> list[tuple[FrameType, int]]:
    """Like ``awaited``, for an asyncio task, or the first unfinished one of a ``gather``."""
    tasks = [each for each in getattr(future, "_children", [future]) if hasattr(each, "get_coro") and not each.done()]
    return awaited(tasks[0].get_coro()) if tasks else []


def awaited(coroutine: Any) -> list[tuple[FrameType, int]]:
    """Return the frames and line numbers of a chain of awaiting coroutines, innermost first."""
    stack: list[tuple[FrameType, int]] = []
    while (frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)) is not None:
        stack.insert(0, (frame, frame.f_lineno))
        coroutine = getattr(coroutine, "cr_await", getattr(coroutine, "gi_yieldfrom", None))
    return stack


def describe_task(name: str, id: str) -> str:
    """Format a task's name and id for a log line."""
    return f"task {name}[{id}]" if id else "code outside any task"


def blocking_hint(location: str) -> str:
    """Return a sentence of advice if ``location`` is a well-known cause of blocking, otherwise an empty string."""
    if "(create_default_context)" in location:
        return ". It creates a TLS context per request: share one HTTP client between tasks"
    return ""


def blocking_location(stack: Sequence[FrameType], names: Sequence[str] = ()) -> str:
    """Describe where a task blocks: the line in its body, the project's innermost line, and the innermost of all."""
    return locate_block(stack, names)[1]


def locate_block(stack: Sequence[FrameType], names: Sequence[str] = ()) -> tuple[str, str]:
    """Return the project's innermost line, which needs changing, and the ``blocking_location``.

    ``stack`` runs from the innermost frame to the executor's. The body is taken to be the outermost frame outside
    installed packages. If the project is installed too, it is the outermost frame that is not a known wrapper's. A
    function with one of ``names`` goes first, because the project's decorators are further out.
    """
    candidates = [frame for frame in reversed(stack) if not _is_wrapper(frame)] or [stack[0]]
    own = [frame for frame in candidates if is_project_frame(frame)] or candidates
    named = [frame for name in names for frame in own if frame.f_code.co_name == name]
    unwrapped = [frame for frame in own if frame.f_code.co_name != "__call__"]  # a Task class's wraps the body
    body = (named or unwrapped or own[-1:])[0]
    helper = next(frame for frame in stack if is_project_frame(frame) or _package(frame) == _package(body))
    line = format_frame(helper)
    for frame, caller in reversed(list(pairwise(stack))):
        if frame.f_code.co_name == "<module>" and "importlib" in caller.f_code.co_filename:
            location = f"{format_frame(body)}{IMPORTING}{frame.f_globals.get('__name__')}"
            return location, location
    return line, ", in ".join(map(format_frame, dict.fromkeys([body, helper, stack[0]])))


def is_project_frame(frame: FrameType) -> bool:
    """Return whether a frame's code is neither Python's, an installed package's, nor generated."""
    path = frame.f_code.co_filename
    return not (_is_wrapper(frame) or "-packages/" in path or path.startswith(("<", _STANDARD_LIBRARY)))


def _is_wrapper(frame: FrameType) -> bool:
    return _package(frame) in _WRAPPERS


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def format_stack(stack: Sequence[FrameType]) -> str:
    """Format a stack, given innermost frame first, like a traceback."""
    summary = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in reversed(stack))
    return "".join(summary.format()).rstrip()


def format_frame(frame: FrameType) -> str:
    """Format a frame as ``file:line (function)``."""
    return f"{frame.f_code.co_filename}:{frame.f_lineno} ({frame.f_code.co_name})"


def run_with_restart_native(backend: Backend, name: str, loop: Callable[[], object]) -> None:
    """Like ``run_with_restart``, but for a native thread: take no locks and call no patched functions."""
    log = partial(log_without_locks, backend.original("select", "poll"), logger, logging.ERROR)
    run_with_restart(name, loop, backend.original("time", "sleep"), log)


def log_without_locks(
    poll: Callable[[], Any],
    logger: logging.Logger,
    level: int,
    message: str,
    *args: object,
    extra: Mapping[str, object] | None = None,
    exc_info: Any = None,
) -> None:
    """Write a log line straight to the file of the root logger's first handler, in its format, or to the journal.

    ``poll`` is the unpatched ``select.poll``. The other arguments are as in ``logging``. If the file is a pipe that is
    no longer being read, the line is lost.
    """
    if level < logger.getEffectiveLevel():
        return
    record = logger.makeRecord(logger.name, level, __file__, 0, message, args, exc_info, extra=extra)
    handler = next(iter(logging.getLogger().handlers), logging.lastResort)  # the app may have removed them all
    to_journal = getattr(handler, "to_journal", None)  # see service/logs.py
    if to_journal is not None and to_journal(record, may_lose=False):
        return
    line = (record.getMessage() if handler is None else handler.format(record)).encode(errors="replace") + b"\n"
    file = _handler_fd(handler)
    poller = poll()
    poller.register(file, select.POLLOUT)
    with contextlib.suppress(OSError):
        # Write in chunks that fit into any writable pipe. A larger write could block forever.
        while line and poller.poll(WRITE_TIMEOUT * 1e3):
            written = posix.write(file, line[: select.PIPE_BUF])  # not os.write, which eventlet patches
            line = line[written:]


def _handler_fd(handler: logging.Handler | None) -> int:
    """Return the file descriptor that the handler writes to, or stderr if it has none."""
    stream: Any = getattr(handler, "stream", None)
    try:
        return int(stream.fileno())
    except (AttributeError, OSError, ValueError):  # not opened yet, in memory, or closed
        return STANDARD_ERROR
