"""The options for defining and sending tasks. The keys of these TypedDicts are also validated at run time.

An omitted option falls back to the settings. In a task definition, None is a real value: ``max_retries=None`` means
unlimited retries, and ``time_limit=None`` means no time limit. In a call, a time limit of None means the task's own, as
in Celery.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Protocol, TypedDict

from greenworker.base.records import record
from greenworker.base.spelling import close_matches
from greenworker.protocol.fields import MAX_SECONDS
from greenworker.settings.model import Settings

RETRY_TIMES = ("default_retry_delay", "retry_backoff_max")
MAX_PRIORITY = 255  # AMQP has one byte for it


class LimitKeywords(TypedDict, total=False):
    """The limits of a task. They take the values of the settings with the same names in ``[limit PATTERN]``.

    A duration may also be a number of seconds, and ``rate_limit`` a number per second.
    """

    rate_limit: str | float | None
    burst: int | None
    rate_scope: str
    max_running: str | int | None
    running_scope: str
    ordered: str | None
    fair: str | None
    pause_after: str | None
    pause_on: Iterable[type[BaseException]] | None
    max_pause: str | float | None
    give_up_after: str | float | None
    debounce: str | float | None
    debounce_max_wait: str | float | None
    log_keys: bool | None
    unique: str | None


class UnboundOptions(LimitKeywords, total=False):
    """The options of ``@app.task(...)`` except ``bind``, which changes the arguments that callers pass.

    Times are in seconds. ``isolation`` is "green" or "process".
    """

    name: str
    typing: bool
    pydantic: bool
    queue: str
    priority: int
    expires: float | datetime
    time_limit: float | None
    soft_time_limit: float | None
    acks_late: bool
    isolation: str
    track_started: bool
    send_events: bool
    ignore_result: bool
    serializer: str
    compression: str | None
    throws: Iterable[type[BaseException]]
    max_retries: int | None
    default_retry_delay: float
    autoretry_for: Iterable[type[BaseException]]
    dont_autoretry_for: Iterable[type[BaseException]]
    retry_kwargs: Mapping[str, Any]
    retry_backoff: bool | float | str | Sequence[float | str]
    retry_backoff_max: float
    retry_jitter: bool
    Request: type[Any] | str | None
    Strategy: Any


class TaskOptions(UnboundOptions, total=False):
    """All options of ``@app.task(...)``."""

    bind: bool


class MessageOptions(TypedDict, total=False):
    """The options of ``retry``, except when to run. Times are in seconds; a naive datetime is treated as UTC."""

    expires: float | datetime | str | None
    queue: str | None
    exchange: str | None
    routing_key: str | None
    priority: int | None
    headers: Mapping[str, Any] | None
    time_limit: float | None
    soft_time_limit: float | None
    ignore_result: bool
    serializer: str | None
    compression: str | None


class SendOptions(MessageOptions, total=False):
    """The options of ``apply_async`` and ``send_task``."""

    countdown: float | None
    eta: datetime | str | None
    task_id: str | None
    root_id: str | None
    parent_id: str | None
    reply_to: str | None
    retries: int
    link: Any  # a signature, or several
    link_error: Any
    chain: list[Any] | None  # signatures in reverse order: the next task is the last
    chord: dict[str, Any] | None
    group_id: str | None
    group_index: int | None
    shadow: str | None
    argsrepr: str | None
    kwargsrepr: str | None
    replaced_task_nesting: int


RETRY_OPTIONS = frozenset({*MessageOptions.__annotations__, "args", "kwargs", "eta", "countdown", "max_retries"})


class TaskDefaults(dict[str, Any]):
    """The ``[task]`` settings by name. A worker reads them five times per task, so each value is cached."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        super().__init__()
        self._settings = settings

    def __missing__(self, name: str) -> Any:
        value = self[name] = getattr(self._settings().task, name)
        return value


class HasSettings(Protocol):
    """An App, for code that needs only its settings."""

    @property
    def settings(self) -> Settings:
        """The effective settings."""


class HasDefaults(HasSettings, Protocol):
    """The part of an App that FromSettings uses."""

    @property
    def task_defaults(self) -> TaskDefaults:
        """The defaults from the effective settings."""


@record
class RunOptions:
    """The options that apply to the next run, unless its message overrides them."""

    ignore_result: bool
    time_limit: float | None
    soft_time_limit: float | None


class HasOptions(Protocol):
    """A task, for code that needs only its options.

    ``for_runs`` caches the options that a worker reads for every message. None means that they must be looked up again.
    """

    given: dict[str, Any]
    for_runs: RunOptions | None

    @property
    def app(self) -> HasDefaults:
        """The task's App."""


class FromSettings[Value]:
    """Descriptor for a task option whose default is in ``[task]``. Assigning a value overrides the default."""

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self._name = name

    def __get__(self, task: HasOptions | None, owner: type[Any]) -> Value:
        if task is None:  # accessed on the class: return the value from the class body
            class_value: Value = owner.class_options.get(self._name)
            return class_value
        name = self._name
        value: Value = task.given[name] if name in task.given else task.app.task_defaults[name]
        return value

    def __set__(self, task: HasOptions, value: Value) -> None:
        task.given[self._name] = value
        task.for_runs = None


def class_options(cls: type[Any], root: type[Any]) -> dict[str, Any]:
    """Return the options set by ``cls``, its mixins and its bases below ``root``. The nearest in the MRO wins."""
    given: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if base in root.__mro__:
            continue
        in_body = base.__dict__
        given |= in_body.get("class_options", {})  # in a task class, descriptors have replaced the options
        given |= {
            name: in_body[name]
            for name in TaskOptions.__annotations__
            if name in in_body and not _is_descriptor(in_body[name])
        }
    return given


def restore_descriptors(cls: type[Any], root: type[Any]) -> None:
    """Restore Task's descriptors where the body of ``cls`` sets option values, so that options stay assignable."""
    for name, value in vars(root).items():
        if isinstance(value, FromSettings) and inspect.getattr_static(cls, name) is not value:
            setattr(cls, name, value)


def _is_descriptor(value: Any) -> bool:
    """Return True if ``value`` computes an option, as a property does, rather than being its value."""
    return isinstance(value, (FromSettings, property))


def check_names(where: str, given: Iterable[str], known: Collection[str]) -> None:
    """Raise TypeError for a name that is not an option of ``where``, and suggest the closest one."""
    for name in given:
        if name not in known:
            names = sorted(known)
            near = close_matches(name, names)
            hint = f"did you mean {near[0]!r}?" if near else f"the options are {', '.join(names)}"
            raise TypeError(f"{where}: unknown option {name!r}; {hint}")


def exception_classes(where: str, given: Any) -> tuple[type[BaseException], ...]:
    """Return an iterable of exception classes as a tuple. Raise TypeError for anything else."""
    if isinstance(given, type):
        raise TypeError(
            f"{where}: expected a tuple of exception classes, got {given.__name__}; write ({given.__name__},)"
        )
    classes = tuple(given)
    for item in classes:
        if not (isinstance(item, type) and issubclass(item, BaseException)):
            raise TypeError(f"{where}: expected exception classes, got {item!r}")
    return classes


def check_priority(where: str, priority: int | None) -> None:
    """Raise ValueError for a priority that does not fit in a message."""
    if priority is not None and (type(priority) is not int or not 0 <= priority <= MAX_PRIORITY):
        raise ValueError(f"{where}, priority: expected an integer from 0 to {MAX_PRIORITY}, got {priority!r}")


def check_number(where: str, value: Any, expected: str = "a number of seconds") -> None:
    """Raise ValueError if ``value`` is not a number, for example the "3m" that INI files allow."""
    if value is not None and not isinstance(value, (int, float)):
        raise ValueError(f"{where}: expected {expected}, got {value!r}")


def check_limits(where: str, time_limit: float | None, soft_time_limit: float | None) -> None:
    """Raise ValueError for a time limit that does not fit in a message, or a soft limit above the hard one.

    A worker would dead-letter such a message, and its result would never arrive.
    """
    if time_limit is None and soft_time_limit is None:
        return
    for name, limit in (("time_limit", time_limit), ("soft_time_limit", soft_time_limit)):
        if limit is not None and not (type(limit) in {int, float} and 0 <= limit <= MAX_SECONDS):
            raise ValueError(f"{where}, {name}: expected seconds from 0 to {MAX_SECONDS}, got {limit!r}")
    if time_limit is not None and soft_time_limit is not None and soft_time_limit > time_limit:
        raise ValueError(
            f"{where}: expected a soft_time_limit of at most time_limit, {time_limit:g} s; got {soft_time_limit:g} s"
        )


def check_retry_options(where: str, given: Mapping[str, Any]) -> None:
    """Raise TypeError for an unknown ``retry`` option and ValueError for an invalid value."""
    check_names(where, given, RETRY_OPTIONS)
    check_priority(where, given.get("priority"))
    check_limits(where, given.get("time_limit"), given.get("soft_time_limit"))
    check_number(f"{where}, countdown", given.get("countdown"))
    check_number(f"{where}, max_retries", given.get("max_retries"), "a number")
