"""What a task's error means for its circuit breaker.

Rule: an error is judged in the process that raised it. A pickled copy has lost its causes, and often its class and its
HTTP response.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from greenworker.base.records import record
from greenworker.base.retry_after import parse_retry_after
from greenworker.broker.limits.breaker import BreakerRule
from greenworker.errors import Retry
from greenworker.protocol.display import safe_str
from greenworker.protocol.redaction import mask_error

MAX_CAUSES = 20  # exceptions that are judged for one run
MAX_TEXT = 200  # characters of an error or a key

HEADER_GETTERS: tuple[Callable[[Any], Any], ...] = (
    lambda error: error.headers,  # urllib, aiohttp and stripe
    lambda error: error.response.headers,  # requests, httpx and openai
    lambda error: error.response["ResponseMetadata"]["HTTPHeaders"],  # botocore
)


@record
class Verdict:
    """``error`` describes the exception that counts as a failure of the service. It is empty if none does."""

    error: str = ""
    retry_after: float | None = None


def judge(rule: BreakerRule, error: BaseException, now: float, *, expected: bool = False) -> Verdict:
    """Judge ``error`` and its causes at the Unix time ``now``. It is ``expected`` if the task has it in ``throws``."""
    errors = sorted(with_causes(error), key=lambda each: isinstance(each, Retry))  # its reason tells operators more
    for each in errors:
        if (seconds := _retry_after(each, now)) is not None:
            return Verdict(describe(each), seconds)
    if not rule.exceptions:
        return Verdict() if expected else Verdict(describe(errors[0]))
    for each in errors:
        if isinstance(each, rule.exceptions):
            return Verdict(describe(each))
    return Verdict()


def describe(error: BaseException) -> str:
    """Return the error as one short text for operators."""
    return f"{type(error).__name__}: {mask_error(safe_str(error))}"[:MAX_TEXT]


def with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield ``error`` and the exceptions behind it, nearest first."""
    found = [error]
    for each in found:  # which grows meanwhile
        yield each
        causes = [each.__cause__, each.__context__]
        if isinstance(each, Retry):
            causes.insert(1, each.exc)
        if isinstance(each, BaseExceptionGroup):
            causes += each.exceptions
        for cause in causes:
            is_new = all(cause is not known for known in found)
            if isinstance(cause, BaseException) and is_new and len(found) < MAX_CAUSES:
                found.append(cause)


def _retry_after(error: BaseException, now: float) -> float | None:
    for get_headers in HEADER_GETTERS:
        with suppress(Exception):  # it has no headers there, or the project's objects are not what they seem
            for name, value in get_headers(error).items():
                if name.lower() == "retry-after":
                    return parse_retry_after(value, now)
    return None
