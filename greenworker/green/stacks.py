"""Where another thread, or a greenlet in one, is at the moment: reads its stack, and logs that without taking a lock.

Native threads that watch the others use this. They must never wait for a lock, and logging's own handlers take some.
Frames of other threads are read through this module alone: ``f_back``, ``f_locals`` and ``cr_frame`` can crash the
process otherwise (see ``without_gc``). ``f_code``, ``f_lineno`` and ``f_globals`` are safe.
"""

from __future__ import annotations

import contextlib
import logging
import posix
import select
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate, chain, islice, repeat, takewhile
from operator import methodcaller
from types import FrameType
from typing import Any

from greenworker.base.threads import keep_running, without_gc
from greenworker.green.base import Library

logger = logging.getLogger(__name__)

STANDARD_ERROR = 2
FULL_TIMEOUT = 0.5  # seconds to wait for a reader of standard error that does not keep up


def stack_of(thread: int) -> list[FrameType]:
    """The frames of the thread with this identity, the innermost first; empty if there is no such thread.

    The whole stack is read in a single call into C, so the thread can neither return nor switch greenlets meanwhile.
    """
    return _walk(map(methodcaller("get", thread), islice(iter(sys._current_frames, None), 1)))


def stack_from(frame: FrameType | None) -> list[FrameType]:
    """``frame`` and its callers, the innermost first. It may belong to any thread or greenlet."""
    return _walk([frame])


def _walk(innermost: Iterable[Any]) -> list[FrameType]:
    return without_gc(list, takewhile(bool, accumulate(chain(innermost, repeat("f_back")), getattr)))


def local_of(frame: FrameType, name: str) -> Any:
    """A local variable of one of greenworker's own frames, in any thread; None if it is not set.

    Never for a task's frames: reading ``f_locals`` keeps their values alive, and finalizes those of the last reading.
    """
    return without_gc(getattr, frame, "f_locals").get(name)


def describe_task(name: str, id: str) -> str:
    """The task's name and id, for log lines."""
    return f"task {name}[{id}]" if id else "code that is no task's"


def remedy(place: str) -> str:
    """What to do about a block at ``place``, as a sentence, if it is a well-known one; else nothing."""
    if "(create_default_context)" in place:
        return ". It makes a TLS context for a single request: share one web client between tasks"
    return ""


def place_of(stack: Sequence[FrameType]) -> str:
    """The line of the task's body, which is to be changed, and the innermost line, which blocks.

    ``stack`` goes from the innermost frame to the executor's. Next to that, there may be more of the worker's own,
    such as those that run a coroutine.
    """
    outermost_first = reversed(stack)
    body = next((frame for frame in outermost_first if not _is_ours(frame)), stack[0])
    return describe(body) if body is stack[0] else f"{describe(body)}, in {describe(stack[0])}"


def _is_ours(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("greenworker.")


def text_of(stack: Sequence[FrameType]) -> str:
    """A stack, given with the innermost frame first, as in a traceback."""
    summary = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in reversed(stack))
    return "".join(summary.format()).rstrip()


def describe(frame: FrameType) -> str:
    """``file:line (function)``."""
    return f"{frame.f_code.co_filename}:{frame.f_lineno} ({frame.f_code.co_name})"


def keep_running_natively(library: Library, name: str, loop: Callable[[], object]) -> None:
    """``keep_running`` for a native thread: takes no lock, and waits in no patched function."""
    log = partial(log_without_locks, library.original("select", "poll"), logger, logging.ERROR)
    keep_running(name, loop, library.original("time", "sleep"), log)


def log_without_locks(
    poll: Callable[[], Any],
    logger: logging.Logger,
    level: int,
    message: str,
    *args: object,
    extra: Mapping[str, object] | None = None,
    exc_info: Any = None,
) -> None:
    """Write a line directly to the file of the root logger's first handler, in its format, or to systemd's journal.

    ``poll``: ``select.poll`` as it was before patching. The other arguments are as in logging. If it is a pipe that
    nobody reads any more, the line is lost.
    """
    if level < logger.getEffectiveLevel():
        return
    record = logger.makeRecord(logger.name, level, __file__, 0, message, args, exc_info, extra=extra)
    handler = next(iter(logging.getLogger().handlers), logging.lastResort)  # the app may have taken them all away
    to_journal = getattr(handler, "to_journal", None)  # see service/logs.py
    if to_journal is not None and to_journal(record, may_lose=False):
        return
    line = (record.getMessage() if handler is None else handler.format(record)).encode(errors="replace") + b"\n"
    file = _file_of(handler)
    room = poll()
    room.register(file, select.POLLOUT)
    with contextlib.suppress(OSError):
        # In pieces that fit into a pipe that has any room, or the write could wait for ever.
        while line and room.poll(FULL_TIMEOUT * 1e3):
            written = posix.write(file, line[: select.PIPE_BUF])  # not os.write, which eventlet patches
            line = line[written:]


def _file_of(handler: logging.Handler | None) -> int:
    """The descriptor that the handler writes to; standard error if it has none."""
    stream: Any = getattr(handler, "stream", None)
    try:
        return int(stream.fileno())
    except (AttributeError, OSError, ValueError):  # not opened yet, in memory, or closed
        return STANDARD_ERROR
