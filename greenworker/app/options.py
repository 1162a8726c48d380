"""The options that a task can be defined with and sent with. The keys of these tables are also checked at run time.

If an option is not given, the settings decide. For a task, None is a value of its own: ``max_retries=None`` means no
limit of retries, ``time_limit=None`` no time limit. In a call, a time limit of None is the task's own, as in Celery.
"""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import datetime
from typing import Any, Generic, Protocol, TypedDict, TypeVar

from greenworker.base.records import record
from greenworker.protocol.fields import MAX_SECONDS
from greenworker.settings.model import Settings

Value = TypeVar("Value")

RETRY_TIMES = ("default_retry_delay", "retry_backoff", "retry_backoff_max")
HIGHEST_PRIORITY = 255  # AMQP has one byte for it


class UnboundOptions(TypedDict, total=False):
    """The options of ``@app.task(...)`` except for ``bind``, on which the arguments of callers depend.

    Times are in seconds. ``rate_limit`` is "10/s", "100/m", "1000/h", or a number per second.

    limits/notation.py says how ``max_running`` and ``unique`` are written. Both scopes are "worker" or "cluster".
    """

    name: str
    typing: bool
    queue: str
    priority: int
    expires: float | datetime
    rate_limit: str | float | None
    rate_scope: str
    max_running: str | int | None
    running_scope: str
    unique: str | None
    time_limit: float | None
    soft_time_limit: float | None
    acks_late: bool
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
    retry_backoff: bool | float
    retry_backoff_max: float
    retry_jitter: bool
    Request: type[Any] | str | None
    Strategy: Any


class TaskOptions(UnboundOptions, total=False):
    """All options of ``@app.task(...)``."""

    bind: bool


class MessageOptions(TypedDict, total=False):
    """The options of ``retry``, except for when to run. Times are in seconds; a naive datetime counts as UTC."""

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


RETRY_OPTIONS = frozenset({*MessageOptions.__annotations__, "args", "kwargs", "eta", "countdown", "max_retries"})


class TaskDefaults(dict[str, Any]):
    """The ``[task]`` section, by name. A worker asks it five times for each task, so each value is looked up once."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        super().__init__()
        self._settings = settings

    def __missing__(self, name: str) -> Any:
        value = self[name] = getattr(self._settings().task, name)
        return value


class HasSettings(Protocol):
    """An App, for what needs its settings alone."""

    @property
    def settings(self) -> Settings:
        """The settings in force."""


class HasDefaults(HasSettings, Protocol):
    """What FromSettings needs of an app."""

    @property
    def task_defaults(self) -> TaskDefaults:
        """Those of the settings in force."""


@record
class RunOptions:
    """The options that count for the next run, unless its message says something else."""

    ignore_result: bool
    time_limit: float | None
    soft_time_limit: float | None


class HasOptions(Protocol):
    """A task, for what needs its options alone.

    ``for_runs`` has the present values of some options for a worker, which asks for them at each message. None: they
    have to be looked up anew.
    """

    given: dict[str, Any]
    for_runs: RunOptions | None

    @property
    def app(self) -> HasDefaults:
        """The app of the task."""


class FromSettings(Generic[Value]):
    """Descriptor of a task option whose default is in ``[task]``. Assigning a value overrides that default."""

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self._name = name

    def __get__(self, task: HasOptions | None, owner: type[Any]) -> Value:
        if task is None:  # read on the class: the value given in its body
            of_class: Value = owner.class_options.get(self._name)
            return of_class
        name = self._name
        value: Value = task.given[name] if name in task.given else task.app.task_defaults[name]
        return value

    def __set__(self, task: HasOptions, value: Value) -> None:
        task.given[self._name] = value
        task.for_runs = None


def class_options(cls: type[Any], root: type[Any]) -> dict[str, Any]:
    """The options given by ``cls``, its mixins and its bases below ``root``; the nearest in the MRO counts."""
    given: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if base in root.__mro__:
            continue
        in_body = base.__dict__
        given |= in_body.get("class_options", {})  # a task class: descriptors have replaced its options
        given |= {
            name: in_body[name]
            for name in TaskOptions.__annotations__
            if name in in_body and not _is_descriptor(in_body[name])
        }
    return given


def restore_descriptors(cls: type[Any], root: type[Any]) -> None:
    """Put Task's descriptors back where the body of ``cls`` has option values, so that options can be assigned to."""
    for name, value in vars(root).items():
        if isinstance(value, FromSettings) and inspect.getattr_static(cls, name) is not value:
            setattr(cls, name, value)


def _is_descriptor(value: Any) -> bool:
    """Whether ``value`` computes an option, as a property does, and is not itself the option's value."""
    return isinstance(value, (FromSettings, property))


def check_names(where: str, given: Iterable[str], known: Collection[str]) -> None:
    """Raises TypeError for a name that is no option of ``where``, and suggests the most similar one."""
    for name in given:
        if name not in known:
            names = sorted(known)
            near = difflib.get_close_matches(name, names, n=1)
            hint = f"did you mean {near[0]!r}?" if near else f"the options are {', '.join(names)}"
            raise TypeError(f"{where}: unknown option {name!r}; {hint}")


def exception_classes(where: str, given: Any) -> tuple[type[BaseException], ...]:
    """Any iterable of exception classes as a tuple. Raises TypeError for anything else."""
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
    """Raises ValueError for a priority that does not fit into a message."""
    if priority is not None and (type(priority) is not int or not 0 <= priority <= HIGHEST_PRIORITY):
        raise ValueError(f"{where}, priority: expected a whole number from 0 to {HIGHEST_PRIORITY}, got {priority!r}")


def check_number(where: str, value: Any, expected: str = "a number of seconds") -> None:
    """Raises ValueError if ``value`` is not a number, such as the "3m" that INI files allow."""
    if value is not None and not isinstance(value, (int, float)):
        raise ValueError(f"{where}: expected {expected}, got {value!r}")


def check_limits(where: str, time_limit: float | None, soft_time_limit: float | None) -> None:
    """Raises ValueError for a time limit that does not fit into a message, and for a soft limit above the hard one.

    A worker would move such a message to the dead-letter queue, and its result would never come.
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
    """Raises TypeError for what is no option of ``retry``, ValueError for a wrong value."""
    check_names(where, given, RETRY_OPTIONS)
    check_priority(where, given.get("priority"))
    check_limits(where, given.get("time_limit"), given.get("soft_time_limit"))
    check_number(f"{where}, countdown", given.get("countdown"))
    check_number(f"{where}, max_retries", given.get("max_retries"), "a number")
