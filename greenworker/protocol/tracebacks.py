"""Traceback formatting for results, events and logs: Python's own format, shortened if it would be huge."""

from __future__ import annotations

import sys
import traceback
from types import TracebackType

from greenworker.protocol.display import safe_str, shorten

MAX_FRAMES = 1_000  # per exception; Python's default recursion limit. Formatting takes about 30 us per frame.
MAX_CAUSES = 50
MAX_TRACEBACK_CHARS = 100_000


def traceback_text(exc: BaseException, trace: TracebackType | None) -> str:
    """Return what Python would print for ``exc`` with the traceback ``trace``, with a note wherever it is shortened.

    Only the innermost MAX_FRAMES are shown, and no causes if there are more than MAX_CAUSES.
    """
    chain = not _has_too_many_causes(exc)
    notes = [] if chain else ["[earlier causes omitted]\n"]
    if (omitted := sum(1 for _ in traceback.walk_tb(trace)) - MAX_FRAMES) > 0:
        notes.append(f"[{omitted:,} outer frames omitted]\n")
    limit = None if hasattr(sys, "tracebacklimit") else -MAX_FRAMES  # None: Python applies sys.tracebacklimit
    try:
        parts = traceback.format_exception(type(exc), exc, trace, limit, chain)
    except Exception:  # formatting reads attributes of the exception, which may run user code
        parts = [*traceback.format_tb(trace, limit), f"{type(exc).__qualname__}: {safe_str(exc)}\n"]
    return shorten("".join([*notes, *map(shorten, parts)]), MAX_TRACEBACK_CHARS)


def _has_too_many_causes(exc: BaseException) -> bool:
    seen: set[int] = set()
    cause: BaseException | None = exc
    while cause is not None and id(cause) not in seen and len(seen) <= MAX_CAUSES:
        seen.add(id(cause))
        cause = cause.__cause__ if cause.__suppress_context__ else cause.__context__
    return len(seen) > MAX_CAUSES
