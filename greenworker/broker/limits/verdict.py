"""What a task's error means for its circuit breaker, and how long its service has asked it to wait.

Rule: an error is judged in the process that raised it. A pickled copy has lost its causes, and often its class and its
HTTP response.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from greenworker.base.records import record
from greenworker.base.retry_after import MAX_RETRY_AFTER, parse_retry_after
from greenworker.broker.limits.breaker import BreakerRule
from greenworker.errors import Retry
from greenworker.protocol.display import error_message
from greenworker.protocol.redaction import mask_error

MAX_CAUSES = 20  # exceptions that are judged for one run
MAX_SEARCHED = 1_000  # exceptions that are searched for Retry-After, since a group may have one for each of many calls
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


@record
class AskedWait:
    """The response that raised ``error`` has asked for a wait of ``seconds``."""

    error: BaseException
    seconds: float


def longest_retry_after(error: BaseException, now: float) -> AskedWait | None:
    """Return the longest wait that ``error`` or one behind it asks for at the Unix time ``now``, up to the bound."""
    waits = []
    for each in with_causes(error, MAX_SEARCHED):
        if (seconds := _retry_after(each, now)) is not None:
            waits.append(AskedWait(each, min(seconds, MAX_RETRY_AFTER)))
    return max(waits, key=lambda wait: wait.seconds, default=None)


def judge(rule: BreakerRule, error: BaseException, now: float, *, expected: bool = False) -> Verdict:
    """Judge ``error`` and its causes at the Unix time ``now``. It is ``expected`` if the task has it in ``throws``."""
    if (asked := longest_retry_after(error, now)) is not None:
        return Verdict(describe(asked.error), asked.seconds)
    errors = sorted(with_causes(error), key=lambda each: isinstance(each, Retry))  # its reason tells operators more
    if not rule.exceptions:
        return Verdict() if expected else Verdict(describe(errors[0]))
    for each in errors:
        if isinstance(each, rule.exceptions):
            return Verdict(describe(each))
    return Verdict()


def describe(error: BaseException) -> str:
    """Return the error as one short text for operators."""
    return f"{type(error).__name__}: {mask_error(error_message(error))}"[:MAX_TEXT]


def with_causes(error: BaseException, most: int = MAX_CAUSES) -> Iterator[BaseException]:
    """Yield ``error`` and the exceptions behind it, nearest first."""
    found = [error]
    known = {id(error)}  # a project's exceptions may be unhashable, or equal to each other
    for each in found:  # which grows meanwhile
        yield each
        causes = [each.__cause__, each.__context__]
        if isinstance(each, Retry):
            causes.insert(1, each.exc)
        if isinstance(each, BaseExceptionGroup):
            causes += each.exceptions
        for cause in causes:
            if isinstance(cause, BaseException) and id(cause) not in known and len(found) < most:
                known.add(id(cause))
                found.append(cause)


def _retry_after(error: BaseException, now: float) -> float | None:
    for get_headers in HEADER_GETTERS:
        with suppress(Exception):  # it has no headers there, or the project's objects are not what they seem
            for name, value in get_headers(error).items():
                if name.lower() == "retry-after":
                    return parse_retry_after(value, now)
    return None
