"""The repeatable sections of an INI file, such as [queue NAME]. Each setting is a field, as in ``model``.

They can only be set in INI files, because flags and environment variables have no room for the name.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

from greenworker import schedules
from greenworker.base import patterns, units
from greenworker.base.records import record
from greenworker.schedules import Schedule
from greenworker.settings.kinds import (
    Arguments,
    Boolean,
    Choice,
    Duration,
    DurationOrNo,
    Durations,
    Integer,
    Names,
    Text,
    one_word,
    optional,
    setting,
)

MAX_NAME_BYTES = 200  # for a periodic task's name, which prefixes its message ids (at most 255 bytes)
ISOLATIONS = GREEN, PROCESS = ("green", "process")
MAX_KEEP_FAILED = 30 * units.DAY
KEEP_FAILED = DurationOrNo(Duration(minimum=units.SECOND, maximum=MAX_KEEP_FAILED))


@record
class IsolationName(Choice):
    """One of ISOLATIONS."""

    def parse(self, text: str) -> str:
        if text.lower() == "auto":
            raise ValueError(f"{self.expected}. Leave it out to let the kind of project decide")
        return Choice.parse(self, text)


@record
class ScheduleText:
    """The schedule of a periodic task (see greenworker/schedules.py)."""

    metavar: str = "SCHEDULE"
    expected: str = schedules.EXPECTED
    multiline: bool = False

    def parse(self, text: str) -> Schedule:
        return schedules.parse(text)

    def format(self, value: Schedule) -> str:
        return str(value)


@record
class TimeZone:
    """A time zone name. The parsed value is the name itself."""

    metavar: str = "ZONE"
    expected: str = "a time zone name, such as Europe/Berlin"
    multiline: bool = False

    def parse(self, text: str) -> str:
        schedules.time_zone(text)
        return text

    def format(self, value: str) -> str:
        return value


@record
class JsonArray:
    """Positional arguments of a task."""

    metavar: str = "JSON"
    expected: str = 'a JSON array, such as [2, "large"]'
    multiline: bool = True

    def parse(self, text: str) -> Sequence[Any]:
        value = _json(text, self.expected)
        if not isinstance(value, list):
            raise ValueError(self.expected)
        return tuple(value)

    def format(self, value: Sequence[Any]) -> str:
        return json.dumps(list(value)) if value else ""


@record
class JsonObject:
    """Keyword arguments of a task."""

    metavar: str = "JSON"
    expected: str = 'a JSON object, such as {"size": 2}'
    multiline: bool = True

    def parse(self, text: str) -> Mapping[str, Any]:
        value = _json(text, self.expected)
        if not isinstance(value, dict):
            raise ValueError(self.expected)
        return MappingProxyType(value)

    def format(self, value: Mapping[str, Any]) -> str:
        return json.dumps(dict(value)) if value else ""


def _json(text: str, expected: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        raise ValueError(expected) from None


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """How a queue is declared and consumed. [queue NAME] sections can only be set in INI files.

    A Celery project's queues are declared as the project defines them, except for the keys that are set here.
    """

    type: str = setting("classic", Choice(("classic", "quorum")), "RabbitMQ queue type.")
    durable: bool = setting(
        True, Boolean(), "Whether the queue survives a broker restart. Since RabbitMQ 4.3, it always does."
    )
    exchange: str = setting(
        "",
        one_word("NAME", "an exchange name"),
        "Exchange to bind the queue to.",
        default_note="the default exchange",
    )
    exchange_type: str = setting("direct", Choice(("direct", "topic", "fanout", "headers")), "Type of that exchange.")
    routing_key: str = setting(
        "", one_word("KEY", "a routing key"), "Routing key of the binding.", default_note="the queue name"
    )
    max_priority: int | None = optional(
        Integer(1, 255), "Highest message priority that the queue supports.", default_note="no priorities"
    )
    weight: int = setting(1, Integer(1, 1_000), "The queue's share of the starts if [worker] queue_order is weighted.")
    arguments: Mapping[str, Any] = setting(
        MappingProxyType({}), Arguments(), "Additional arguments for the queue declaration.", default_note="none"
    )
    dead_letter: bool = setting(
        True, Boolean(), "Move messages that cannot be processed to the dead-letter queue NAME.dead."
    )
    declare: bool = setting(True, Boolean(), "Declare the queue. With no, it must already exist.")


@dataclass(frozen=True, slots=True)
class PatternSettings:
    """The base of the sections that ``combining`` applies together. ``emptied`` has the keys with an empty value."""

    emptied: frozenset[str] = field(default=frozenset(), kw_only=True)


@dataclass(frozen=True, slots=True)
class RouteSettings(PatternSettings):
    """Routing for tasks whose names match PATTERN, where * matches any characters and ? matches one.

    [route PATTERN] sections can only be set in INI files. If several patterns match, each value comes from the most
    specific section that sets it. Options of the call and App(router=...) override the route.
    """

    queue: str | None = optional(
        Text("NAME", "a queue name", r"[^\s,]{1,200}"),
        "Queue to send the tasks to.",
        default_note="the task's own, else [task] default_queue",
    )
    priority: int | None = optional(
        Integer(0, 255), "Priority to send the tasks with.", default_note="the task's own, else none"
    )


_OWN = "the task's own"
_TIME_LIMIT = Duration(minimum=units.MILLISECOND)
_EXCEPTIONS = Names("CLASS,...", "exception classes such as OSError, requests.Timeout", r"\w+([.:]\w+)*")


@dataclass(frozen=True, slots=True)
class TaskPatternSettings(PatternSettings):
    """Options for tasks whose names match PATTERN, where * matches any characters and ? matches one.

    [task PATTERN] sections can only be set in INI files. If several patterns match, each value comes from the most
    specific section that sets it. These options override the ones in the task's definition.
    """

    isolation: str | None = optional(
        IsolationName(ISOLATIONS),
        "Where these tasks run: see [task] isolation.",
        default_note="the task's own, else [task] isolation",
    )
    thread_safe: bool | None = optional(
        Boolean(),
        "Whether these tasks are thread-safe: see [task] thread_safe.",
        default_note="[task] thread_safe",
    )
    acks_late: bool | None = optional(
        Boolean(),
        "Whether these tasks run again if their process dies: see [task] acks_late.",
        default_note=_OWN,
    )
    time_limit: float | None = optional(
        _TIME_LIMIT, "Hard time limit. It also overrides a limit that is given with the call.", default_note=_OWN
    )
    soft_time_limit: float | None = optional(
        _TIME_LIMIT, "Soft time limit. It also overrides a limit that is given with the call.", default_note=_OWN
    )
    autoretry_for: tuple[str, ...] | None = optional(_EXCEPTIONS, "Exceptions that cause a retry.", default_note=_OWN)
    dont_autoretry_for: tuple[str, ...] | None = optional(
        _EXCEPTIONS, "Exceptions that cause no retry, even if autoretry_for covers them.", default_note=_OWN
    )
    max_retries: int | None = optional(
        Integer(0, 1_000_000), "Maximum number of retries, unless retry() is given one.", default_note=_OWN
    )
    default_retry_delay: float | None = optional(Duration(), "Delay before a retry without backoff.", default_note=_OWN)
    retry_backoff: float | tuple[float, ...] | None = optional(
        Durations(),
        "Delay before the first automatic retry. It doubles with each further retry. 0 turns backoff off. A list such "
        "as 5s, 5m, 30m, 2h has the delay of each retry, and its length is the default of max_retries. Celery's tasks "
        "take no list.",
        default_note=_OWN,
    )
    retry_backoff_max: float | None = optional(
        Duration(minimum=units.SECOND), "The longest delay that doubling retry_backoff can reach.", default_note=_OWN
    )
    retry_jitter: bool | None = optional(
        Boolean(),
        "Wait only a random part of the backoff delay, so that tasks do not all retry together. A delay from a list or "
        "from Retry-After grows by up to a tenth instead.",
        default_note=_OWN,
    )
    keep_failed: float | None = optional(
        KEEP_FAILED, "How long these tasks are kept after a failure.", default_note="[task] keep_failed"
    )
    history: float | None = optional(
        KEEP_FAILED, "How long the runs of these tasks are kept in the history.", default_note="[task] history"
    )


_SCOPE = Choice(("worker", "cluster"))
_KEY = r"per\s+(host\s+of\s+)?(header|argument)\s+\S+"
_PER_KEY = rf"(\s+{_KEY})?"
_PERIOD = r"/([1-9]\d{0,4})?[smhd]"
_ONE_RATE = rf"\d{{1,12}}(\.\d{{1,9}})?{_PERIOD}"
_QUOTA = rf"\d{{1,12}}{_PERIOD}"  # in a list, or with a weight
_WEIGHTED_QUOTA = rf"{_QUOTA}(\s+of\s+(header|argument)\s+[^\s,]+)?"
TASK_RATES = rf"({_ONE_RATE}|{_WEIGHTED_QUOTA}(\s*,\s*{_WEIGHTED_QUOTA})*)"


@dataclass(frozen=True, slots=True)
class LimitSettings(PatternSettings):
    """Limits for tasks whose names match PATTERN, where * matches any characters and ? matches one.

    [limit PATTERN] sections can only be set in INI files. If several patterns match, each limit comes from the most
    specific section that sets it. These limits override the ones in the task's definition.
    docs/how-to/rate-limits.md explains each limit.
    """

    shared: bool | None = optional(
        Boolean(),
        "Whether all task names that match the pattern count against the same limits. With no, each task name is "
        "limited separately.",
        default_note="no",
    )
    rate_limit: str | None = optional(
        Text(
            "RATE [of ...],... [per ...]",
            "a rate such as 100/s, 10/m, 1/h, 10000/d, 100/10s or 10/m per argument account, or a list of whole "
            "numbers such as 500/m, 60000/m of argument tokens",
            TASK_RATES + _PER_KEY,
        ),
        "Maximum number of task starts per second, minute, hour or day, in total or per key. With a list, a task "
        "starts when every rate allows it. A rate with of counts the values of an argument or a header instead of the "
        "starts. 0/s means no limit.",
        default_note="the task's own",
    )
    burst: int | None = optional(
        Integer(1, 1_000_000),
        "How many tasks may start at once under rate_limit, after a time in which none has started.",
        default_note="1",
    )
    rate_scope: str | None = optional(
        _SCOPE, "Whether rate_limit applies per worker or across all workers.", default_note="the task's own"
    )
    max_running: str | None = optional(
        Text(
            "N [per ...]",
            "a number, optionally per key, such as 2 per header tenant, 2 per argument customer or "
            "4 per host of argument url",
            r"[1-9]\d{0,5}" + _PER_KEY,
        ),
        "Maximum number of these tasks running at once, in total or per tenant, customer or other key.",
        default_note="the task's own",
    )
    running_scope: str | None = optional(
        _SCOPE, "Whether max_running applies per worker or across all workers.", default_note="the task's own"
    )
    ordered: str | None = optional(
        Text("per ...", "a key, such as per argument customer or per header tenant, or no", f"no|{_KEY}"),
        "Run the tasks of each customer, or other key, one at a time and in the order in which they were sent, also "
        "through retries and across workers. See docs/how-to/ordering.md.",
        default_note="the task's own",
    )
    fair: str | None = optional(
        Text(
            "per ...",
            "a key, such as per argument customer, per header tenant or per host of argument url, or no",
            f"no|{_KEY}",
        ),
        "Let the customers, or other keys, that have waiting tasks take turns. See docs/how-to/fairness.md.",
        default_note="the task's own, or the key of max_running",
    )
    pause_after: str | None = optional(
        Text(
            "N failures in DURATION [per ...]",
            "up to 1000 failures in a time, such as 20 failures in 1m or 5 failures in 30s per argument host",
            r"([1-9]\d{0,2}|1000)\s+failures?\s+in\s+[1-9]\d{0,4}[smh]" + _PER_KEY,
        ),
        "Open the circuit breaker, which pauses these tasks, after this many failures within this time. See "
        "docs/how-to/circuit-breaker.md.",
        default_note="no breaker",
    )
    pause_on: tuple[str, ...] | None = optional(
        _EXCEPTIONS, "Exceptions that count as failures for pause_after.", default_note="all"
    )
    max_pause: float | None = optional(
        Duration(minimum=units.SECOND, maximum=units.DAY),
        "The longest time that the circuit breaker waits before it lets a task try again, unless the service asks for "
        "more with Retry-After.",
        default_note="45s",
    )
    give_up_after: float | None = optional(
        Duration(minimum=units.SECOND),
        "Stop probing a key whose circuit breaker has seen no success for this time. Its tasks wait until the command "
        "close_breaker. It needs pause_after.",
        default_note="never",
    )
    debounce: str | None = optional(
        Text(
            "DURATION [per ...]",
            "a quiet time, optionally per key, such as 5s or 5s per argument product",
            r"(\d{1,9}(\.\d{1,9})?(ms|[smhd])?){1,3}" + _PER_KEY,
        ),
        "Of a burst of calls with the same arguments or key, run only the latest, once none has come for this time. "
        "0s turns it off. See docs/how-to/debounce.md.",
        default_note="the task's own",
    )
    debounce_max_wait: float | None = optional(
        Duration(),
        "The longest time after the first call of a burst until one runs, even if calls keep coming. 0s means no "
        "limit.",
        default_note="the task's own",
    )
    log_keys: bool | None = optional(
        Boolean(),
        "Whether the JSON log lines of these tasks have the field task_keys, with the headers and arguments that their "
        "limits are counted per. See docs/how-to/fairness.md.",
        default_note="no",
    )
    unique: str | None = optional(
        Text(
            "by ... for DURATION",
            "a uniqueness key and a duration, such as by args for 1h or by argument order for 10m",
            r"by\s+(args|(host\s+of\s+)?argument\s+\S+)\s+for\s+\S+",
        ),
        "Do not send a task while a duplicate is queued or running. The processes that send the task need this "
        "setting too. See docs/how-to/duplicates.md.",
        default_note="the task's own",
    )


@dataclass(frozen=True, slots=True)
class HostSettings(PatternSettings):
    """Limits for the HTTP and SMTP calls that tasks make to the hosts that match PATTERN, which may end in a port.

    [host PATTERN] sections can only be set in INI files. If several patterns match, each limit comes from the most
    specific section that sets it. A call waits until the limits allow it. See docs/how-to/host-limits.md.
    """

    shared: bool = setting(
        False,
        Boolean(),
        "Whether all hosts that match the pattern count against the same limits. With no, each host name is limited "
        "separately.",
    )
    max_running: int | None = optional(
        Integer(0, 999_999), "Maximum number of calls at once. 0 means no limit.", default_note="no limit"
    )
    running_scope: str = setting("worker", _SCOPE, "Whether max_running applies per worker or across all workers.")
    rate_limit: str | None = optional(
        Text(
            "RATE,...",
            "a rate such as 100/s, 10/m, 1/h, 10000/d or 100/10s, or a list of whole numbers such as 500/m, 10000/d",
            rf"{_ONE_RATE}|{_QUOTA}(\s*,\s*{_QUOTA})+",
        ),
        "Maximum number of calls that start per second, minute, hour or day, or a list of such rates. 0/s means no "
        "limit.",
        default_note="no limit",
    )
    burst: int = setting(
        1,
        Integer(1, 1_000_000),
        "How many calls may start at once under rate_limit, after a time in which none has started.",
    )
    rate_scope: str = setting("worker", _SCOPE, "Whether rate_limit applies per worker or across all workers.")
    obey_retry_after: bool | None = optional(
        Boolean(),
        "Whether a 429 or 503 with a Retry-After header holds the other calls to the host for that time, up to an "
        "hour. That applies across all workers if this section, or one of the host's limits, has the scope cluster.",
        default_note="no",
    )


def split_host(host: str) -> tuple[str, str]:
    """Return the name and the port of a host or a pattern, such as ``[::1]:8080``. The port may be empty."""
    name, _, port = host.rpartition(":")
    return (name, port) if name and port.isdecimal() else (host, "")


@dataclass(frozen=True, slots=True)
class PeriodicSettings:
    """A periodic task that beat sends. [beat NAME] sections can only be set in INI files."""

    task: str | None = optional(Text("NAME", "a task name", patterns.NAME), "Task to send. Required.")
    schedule: Schedule | None = optional(  # noqa: RUF009 - ruff cannot see that Schedule is immutable
        ScheduleText(),
        "When to send the task. Required. Intervals (every DURATION) are counted from 1970-01-01 00:00 UTC, so every "
        "1h runs on the hour.",
    )
    args: Sequence[Any] = setting((), JsonArray(), "Positional arguments of the task.", default_note="none")
    kwargs: Mapping[str, Any] = setting(
        MappingProxyType({}), JsonObject(), "Keyword arguments of the task.", default_note="none"
    )
    queue: str | None = optional(
        Text("NAME", "a queue name", r"[^\s,]{1,200}"),
        "Queue to send the task to.",
        default_note="the task's normal route",
    )
    priority: int | None = optional(
        Integer(0, 255), "Priority to send the task with.", default_note="the task's own, else none"
    )
    expires: float | None = optional(
        Duration(minimum=units.MILLISECOND),
        "Discard the task if a worker receives it later than this.",
        default_note="the task's own, else never",
    )
    catch_up_limit: float | None = optional(
        Duration(minimum=units.SECOND),
        "A run that was missed while beat was down is sent once when beat is back, unless it is overdue by more than "
        "this.",
        default_note="no limit",
    )
