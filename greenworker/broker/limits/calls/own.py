"""Marks the calls that reach the broker or the result backend, as with SQS and S3. All other calls are limited.

Their hosts cannot tell them apart, because tasks may use the same service. Threads do not inherit the mark.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextvars import ContextVar

IS_OWN_CALL: ContextVar[bool] = ContextVar("is_own_call", default=False)


def own_calls[**Parameters, Returned](function: Callable[Parameters, Returned]) -> Callable[Parameters, Returned]:
    """Exempt the calls that ``function`` makes from ``[host PATTERN]``."""
    return _marking(function, is_own=True)


def project_calls[**Parameters, Returned](function: Callable[Parameters, Returned]) -> Callable[Parameters, Returned]:
    """Limit the calls that ``function`` makes, even if its caller has ``own_calls``."""
    return _marking(function, is_own=False)


def _marking[**Parameters, Returned](
    function: Callable[Parameters, Returned], *, is_own: bool
) -> Callable[Parameters, Returned]:
    @functools.wraps(function)
    def marked(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Returned:
        token = IS_OWN_CALL.set(is_own)
        try:
            return function(*args, **kwargs)
        finally:
            IS_OWN_CALL.reset(token)

    return marked
