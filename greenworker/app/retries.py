"""Retries as pure functions: whether an exception leads to a retry, when it is due, and its message.

Unlike Celery's, ``Task.retry`` does not publish; it only raises Retry. The worker then publishes the retry before it
acks the current message, so the task cannot be lost in between.

Rule: an automatic retry never comes sooner than the service has asked with Retry-After, up to MAX_RETRY_AFTER.
"""

from __future__ import annotations

import inspect
import logging
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, NoReturn, Protocol

from greenworker.app.context import HasContext, TaskContext
from greenworker.base.clock import to_datetime
from greenworker.base.introspection import signature_of
from greenworker.errors import ConversionError, Ignore, MaxRetriesExceededError, Reject, Retry
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.redaction import is_redacted
from greenworker.protocol.redelivery import RETURNED
from greenworker.settings.kinds import Duration, Durations

logger = logging.getLogger(__name__)

MAX_EXPONENT = 64  # 2 ** 64 seconds exceeds any maximum; a larger exponent could overflow a float
UPWARD_JITTER = 0.1  # the share by which jitter may lengthen a delay that must not be shortened

INHERITED_OPTIONS = ("time_limit", "soft_time_limit", "ignore_result")

type Backoff = bool | float | tuple[float, ...]  # the first delay, which doubles, or the delay of each retry
type ExceptionClasses = tuple[type[BaseException], ...]
type Uniform = Callable[[float, float], float]  # random.uniform, or a test's replacement


class RetriedTask(Protocol):
    """The part of a task that this module uses."""

    autoretry_for: ExceptionClasses
    dont_autoretry_for: ExceptionClasses
    retry_kwargs: Mapping[str, Any]
    retry_backoff: Backoff
    retry_backoff_max: float
    retry_jitter: bool

    @property
    def max_retries(self) -> int | None:
        """The retry limit; None means unlimited."""

    @property
    def default_retry_delay(self) -> float:
        """The seconds until a retry without a countdown."""

    @property
    def retry(self) -> Callable[..., Retry]:
        """Raises Retry, or the given exception if no retries are left."""


def read_backoff(where: str, given: Any) -> Backoff:
    """Parse the option ``retry_backoff``. Raise ValueError with a message that starts with ``where``."""
    if given is None:
        return False
    if isinstance(given, int | float):
        return given
    with suppress(ValueError):  # reported below, with all the forms
        if isinstance(given, str):
            return Durations().parse(given)
        if isinstance(given, list | tuple) and given:
            return tuple(Duration().parse(str(delay)) for delay in given)
    raise ValueError(
        f'{where}, retry_backoff: expected a number of seconds, or a list of delays such as "5s, 5m, 30m, 2h" or '
        f"[5, 300], got {given!r}"
    )


def backoff(retries: int, factor: float, maximum: float, jitter: bool, uniform: Uniform) -> float:
    """Return the seconds until the next attempt: ``factor * 2 ** retries``, capped at ``maximum``.

    With ``jitter``, return a random number between 0 and that, drawn by ``uniform(low, high)``.
    """
    delay = max(0.0, min(maximum, factor * 2.0 ** min(retries, MAX_EXPONENT)))
    return uniform(0.0, delay) if jitter else delay


def retry_message(message: TaskMessage, retry: Retry, now: datetime) -> tuple[TaskMessage, float]:
    """Return the message for the next attempt, and the seconds until it is due.

    The message is a copy of ``message`` with the changes from ``retry``. ``now`` is an aware UTC datetime.
    """
    given = retry.signature
    eta = to_datetime(retry.when, now)
    changes: dict[str, Any] = {key: given[key] for key in INHERITED_OPTIONS if key in given}
    if given.get("priority") is not None:
        changes["priority"] = given["priority"]
    if "expires" in given:
        changes["expires"] = to_datetime(given["expires"], now)
    if given.get("headers") or RETURNED in message.headers:
        headers = {**message.headers, **(given.get("headers") or {})}
        headers.pop(RETURNED, None)  # the retry is a new message, which has never been redelivered
        changes["headers"] = headers
    args, kwargs = given.get("args", message.args), given.get("kwargs", message.kwargs)
    if args is not message.args or kwargs is not message.kwargs:
        changes |= {"args": args, "kwargs": kwargs}
        # Both texts stay if one hides something, because a retry may pass by position what came by name.
        if not (is_redacted(message.argsrepr, message.args) or is_redacted(message.kwargsrepr, message.kwargs)):
            changes |= {"argsrepr": None, "kwargsrepr": None}
    next_attempt = replace(message, retries=message.retries + 1, eta=eta, **changes)
    return next_attempt, max(0.0, (eta - now).total_seconds()) if eta is not None else 0.0


def without_overridden(retry_kwargs: Mapping[str, Any], policy: Mapping[str, Any]) -> dict[str, Any]:
    """Return a task's ``retry_kwargs`` without those that would defeat the operator's ``policy``."""
    option_of = {"max_retries": "max_retries", "countdown": "default_retry_delay"}
    return {name: value for name, value in retry_kwargs.items() if option_of.get(name) not in policy}


def should_autoretry(task: RetriedTask, exc: BaseException) -> bool:
    """Return True if ``autoretry_for`` covers ``exc``, or all the exceptions of a group.

    It never covers Retry, Ignore, Reject or ConversionError.
    """
    if isinstance(exc, (Retry, Ignore, Reject, ConversionError, *task.dont_autoretry_for)):
        return False
    if isinstance(exc, task.autoretry_for):
        return True
    return isinstance(exc, BaseExceptionGroup) and all(should_autoretry(task, each) for each in exc.exceptions)


def _request_in_group(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the Retry, Reject or Ignore that decides for a group, as ``asyncio.TaskGroup`` raises it, or the group."""
    members = list(_members(group))
    errors = [each for each in members if not isinstance(each, Retry | Reject | Ignore)]
    retry = next((each for each in members if isinstance(each, Retry)), None)
    if retry is not None:  # the next attempt repeats all the work, including that which has failed
        for error in errors:
            logger.warning("A task has asked for a retry, and has raised this error too", exc_info=error)
        return retry
    if errors:  # Ignore or Reject would hide them
        return group
    return next((each for each in members if isinstance(each, Reject)), members[0])


def _members(exc: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions of a group and of the groups in it."""
    if isinstance(exc, BaseExceptionGroup):
        for each in exc.exceptions:
            yield from _members(each)
    else:
        yield exc


def autoretry(task: RetriedTask, context: TaskContext, exc: BaseException) -> NoReturn:
    """Raise Retry for a task with ``autoretry_for``, or ``exc`` itself if no retries are left.

    ``context`` must be the current context.
    """
    options = dict(task.retry_kwargs)
    if isinstance(task.retry_backoff, list | tuple):
        position = min(context.retries, len(task.retry_backoff) - 1)
        options["countdown"] = _at_least(task, task.retry_backoff[position])
    elif task.retry_backoff:
        options["countdown"] = backoff(
            context.retries,
            max(1.0, float(task.retry_backoff)),
            task.retry_backoff_max,
            task.retry_jitter,
            random.uniform,
        )
    _honor_retry_after(task, exc, options)
    if context.max_retries is not None:
        options["max_retries"] = context.max_retries
    raise task.retry(exc=exc, **options)


def _at_least(task: RetriedTask, delay: float) -> float:
    """Return ``delay``, with jitter only upwards."""
    return delay * random.uniform(1.0, 1.0 + UPWARD_JITTER) if task.retry_jitter else delay


def _honor_retry_after(task: RetriedTask, exc: BaseException, options: dict[str, Any]) -> None:
    """Postpone the retry that ``options`` describe, if it would come sooner than the service has asked."""
    from greenworker.broker.limits.verdict import longest_retry_after  # imported lazily: senders never need it

    now = datetime.now(UTC)
    asked = longest_retry_after(exc, now.timestamp())
    if asked is None:
        return
    planned = options.get("countdown")
    if (eta := to_datetime(options.pop("eta", None), now)) is not None:
        planned = (eta - now).total_seconds()
    if planned is None:
        planned = task.default_retry_delay
    options["countdown"] = max(planned, _at_least(task, asked.seconds))


def deciding_exception(task: RetriedTask, run: HasContext, exc: BaseException) -> BaseException:
    """Return the exception that determines the outcome of a run whose body raised ``exc``.

    This is a Retry if ``autoretry_for`` applies, the Retry's cause if no retries are left, and otherwise ``exc``
    itself, or the Retry, Reject or Ignore inside it.
    """
    if isinstance(exc, BaseExceptionGroup):
        exc = _request_in_group(exc)
    if should_autoretry(task, exc):
        try:
            autoretry(task, run.task_context(), exc)
        except BaseException as decided:  # the Retry, or ``exc`` if no retries are left
            exc = decided
    if isinstance(exc, Retry) and not exc.signature:  # raised directly; Task.retry checks the limit itself
        context = run.task_context()
        if task.max_retries is not None and context.retries >= task.max_retries:
            reason = f"Can't retry {context.task}[{context.id}]: max_retries is {task.max_retries}"
            return exc.exc or MaxRetriesExceededError(reason)
    return exc


def inherited_arguments(
    run: Callable[..., Any],
    old_args: Sequence[Any],
    old_kwargs: Mapping[str, Any],
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return the arguments for the next attempt: those passed to ``retry``, and the rest from this attempt.

    If a parameter was passed by position and is now passed by name (or vice versa), only the new value is kept.
    """
    if args is None and kwargs is None:
        return old_args, old_kwargs
    if args is not None and kwargs is not None:
        return args, kwargs
    signature = signature_of(run)
    if args is None:
        return _with_new_names(signature, old_args, dict(kwargs or {}))
    positional = [p for p in signature.parameters.values() if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    taken = {parameter.name for parameter in positional[: len(args)] if parameter.kind is not parameter.POSITIONAL_ONLY}
    return args, {name: value for name, value in old_kwargs.items() if name not in taken}


def _with_new_names(
    signature: inspect.Signature, old_args: Sequence[Any], kwargs: dict[str, Any]
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    try:
        bound = signature.bind_partial(*old_args)
    except TypeError:
        return old_args, kwargs  # too many for the function: the retry will fail with Python's message
    for name in list(kwargs):
        if name in bound.arguments and signature.parameters[name].kind is inspect.Parameter.POSITIONAL_OR_KEYWORD:
            bound.arguments[name] = kwargs.pop(name)
    return bound.args, {**bound.kwargs, **kwargs}
