"""Traceback formatting for results, events and logs: Python's own format, abridged if it would be huge.

Rule: neither the output nor the time grows with the exception, whether it has a 50 MB message, 100,000 frames, as many
causes, or as many members in a group. An abridged traceback says what was omitted.
"""

from __future__ import annotations

import itertools
import traceback
from collections.abc import Iterator
from types import TracebackType

from greenworker.protocol.display import MAX_TEXT_CHARS, arguments_of, safe_str, shorten

MAX_FRAMES = 200  # per exception; more than this, and the traceback is abridged
MAX_EXCEPTIONS = 50  # including causes and members of groups
KEPT_FRAMES = 25  # at each end of an abridged traceback
KEPT_CAUSES = 5  # the most recent ones
KEPT_MEMBERS = 10
MAX_TRACEBACK_CHARS = 100_000

_CAUSED = "\nThe above exception was the direct cause of the following exception:\n\n"
_DURING = "\nDuring handling of the above exception, another exception occurred:\n\n"


def traceback_text(exc: BaseException, trace: TracebackType | None) -> str:
    """Return what Python would print for ``exc`` with the traceback ``trace``, abridged if necessary."""
    if not _is_small(exc, trace):
        return _abridged(exc, trace)
    try:
        text = "".join(traceback.format_exception(type(exc), exc, trace))
    except Exception:  # formatting reads attributes of the exception, which may run user code
        return _abridged(exc, trace)
    return shorten(text, MAX_TRACEBACK_CHARS)


def _is_small(exc: BaseException, trace: TracebackType | None) -> bool:
    """Return whether everything that Python would format is of a reasonable size."""
    pending, seen = [(exc, trace)], {id(exc)}
    while pending:
        each, frames = pending.pop()
        others = [*_causes(each)]
        if isinstance(each, BaseExceptionGroup):
            others += each.exceptions[: MAX_EXCEPTIONS + 1]
        pending += [(other, other.__traceback__) for other in others if id(other) not in seen]
        seen |= {*map(id, others)}
        if len(seen) > MAX_EXCEPTIONS or next(itertools.islice(_frames(frames), MAX_FRAMES, None), None):
            return False
        if any(isinstance(arg, (str, bytes)) and len(arg) > MAX_TEXT_CHARS for arg in arguments_of(each)):
            return False
        if len(safe_str(each)) > MAX_TEXT_CHARS or len(getattr(each, "__notes__", ())) > KEPT_MEMBERS:
            return False
    return True


def _causes(exc: BaseException) -> Iterator[BaseException]:
    """Yield the cause or context that Python prints above ``exc``, if there is one."""
    if exc.__cause__ is not None:
        yield exc.__cause__
    elif exc.__context__ is not None and not exc.__suppress_context__:
        yield exc.__context__


def _frames(trace: TracebackType | None) -> Iterator[TracebackType]:
    while trace is not None:
        yield trace
        trace = trace.tb_next


def _abridged(exc: BaseException, trace: TracebackType | None) -> str:
    """Return an abridged traceback, limited in its frames per exception, its causes, and its members per group."""
    parts = [_format_one(exc, trace)]
    for _ in range(KEPT_CAUSES):
        cause = next(_causes(exc), None)
        if cause is None:
            break
        parts[:0] = [_format_one(cause, cause.__traceback__), _CAUSED if exc.__cause__ is not None else _DURING]
        exc = cause
    else:
        if next(_causes(exc), None) is not None:
            parts.insert(0, "[earlier causes omitted]\n\n")
    return shorten("".join(parts), MAX_TRACEBACK_CHARS)


def _format_one(exc: BaseException, trace: TracebackType | None) -> str:
    frames = [*_frames(trace)]
    lines = ["Traceback (most recent call last):\n"] if frames else []
    if len(frames) <= 2 * KEPT_FRAMES:
        lines += _format_frames(frames)
    else:
        omitted = len(frames) - 2 * KEPT_FRAMES
        lines += _format_frames(frames[:KEPT_FRAMES])
        lines.append(f"  [{omitted:,} more frames omitted]\n")
        lines += _format_frames(frames[-KEPT_FRAMES:])
    lines.append(_last_line(exc))
    lines += [f"{shorten(safe_str(note))}\n" for note in getattr(exc, "__notes__", ())[:KEPT_MEMBERS]]
    if isinstance(exc, BaseExceptionGroup):
        lines += [f"  | {_last_line(each)}" for each in exc.exceptions[:KEPT_MEMBERS]]
        if len(exc.exceptions) > KEPT_MEMBERS:
            lines.append(f"  | [{len(exc.exceptions) - KEPT_MEMBERS:,} more exceptions omitted]\n")
    return "".join(lines)


def _format_frames(frames: list[TracebackType]) -> list[str]:
    return traceback.StackSummary.extract((each.tb_frame, each.tb_lineno) for each in frames).format()


def _last_line(exc: BaseException) -> str:
    kind = type(exc)
    name = (
        kind.__qualname__ if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}.{kind.__qualname__}"
    )
    text = shorten(safe_str(exc))
    return f"{name}: {text}\n" if text else f"{name}\n"
