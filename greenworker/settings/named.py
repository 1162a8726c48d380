"""The sections that an INI file may have many of, each with a name of its own: a row a setting, as in ``model``.

They are set in INI files alone: neither flags nor the environment have a place for the name.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from greenworker import schedules
from greenworker.base import units
from greenworker.base.records import record
from greenworker.schedules import Schedule
from greenworker.settings.kinds import Arguments, Boolean, Choice, Duration, Integer, Text, one_word, optional, setting

LONGEST_NAME_BYTES = 200  # of a periodic task's name, with which the ids of its messages begin (at most 255 bytes)


@record
class ScheduleText:
    """When a periodic task is due (greenworker/schedules.py)."""

    metavar: str = "SCHEDULE"
    expected: str = schedules.EXPECTED
    multiline: bool = False

    def parse(self, text: str) -> Schedule:
        return schedules.parse(text)

    def format(self, value: Schedule) -> str:
        return str(value)


@record
class TimeZone:
    """The name of a time zone; the value is the name."""

    metavar: str = "ZONE"
    expected: str = "the name of a time zone, such as Europe/Berlin"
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
    """One queue: how it is declared and served. Its section is [queue NAME]; it is set in INI files alone."""

    type: str = setting("classic", Choice(("classic", "quorum")), "RabbitMQ's queue type.")
    durable: bool = setting(
        True, Boolean(), "The queue outlives a restart of the broker. From RabbitMQ 4.3 on, it always does."
    )
    exchange: str = setting(
        "",
        one_word("NAME", "the name of an exchange"),
        "Exchange it is bound to.",
        default_note="the default exchange",
    )
    exchange_type: str = setting("direct", Choice(("direct", "topic", "fanout", "headers")), "Type of that exchange.")
    routing_key: str = setting(
        "", one_word("KEY", "a routing key"), "Key it is bound with.", default_note="the queue's name"
    )
    max_priority: int | None = optional(
        Integer(1, 255), "Highest priority of its messages.", default_note="no priorities"
    )
    weight: int = setting(1, Integer(1, 1_000), "Share of the slots where [worker] queue_order is weighted.")
    arguments: Mapping[str, Any] = setting(
        MappingProxyType({}), Arguments(), "Further arguments of the declaration.", default_note="none"
    )
    dead_letter: bool = setting(True, Boolean(), "Messages no task can be made of go to NAME.dead.")
    declare: bool = setting(True, Boolean(), "Declare the queue; no where it must exist already.")


@dataclass(frozen=True, slots=True)
class RouteSettings:
    """Where tasks go whose names match PATTERN, in which * stands for any characters and ? for one.

    Its section is [route PATTERN]; it is set in INI files alone. Of several patterns that match, the one counts that
    spells out the most of the name; of equal ones the first. What a call or App(router=...) says counts over it.
    """

    queue: str | None = optional(
        Text("NAME", "the name of a queue", r"[^\s,]{1,200}"),
        "Queue that they are sent to.",
        default_note="the task's own, else [task] default_queue",
    )
    priority: int | None = optional(
        Integer(0, 255), "Priority that they are sent with.", default_note="the task's own, else none"
    )


_SCOPE = Choice(("worker", "cluster"))


@dataclass(frozen=True, slots=True)
class LimitSettings:
    """Limits of tasks whose names match PATTERN, in which * stands for any characters and ? for one.

    Its section is [limit PATTERN]; it is set in INI files alone, and of several patterns one counts, as for routes. It
    counts over what the tasks were defined with. docs/limits.md tells what each limit does.
    """

    rate_limit: str | None = optional(
        Text("RATE", "a rate such as 100/s, 10/m or 1/h", r"\d{1,9}(\.\d{1,9})?/[smh]"),
        "How many start in a second, minute or hour at most; 0/s is no limit.",
        default_note="the task's own",
    )
    rate_scope: str | None = optional(
        _SCOPE, "Whether that is the limit of each worker, or of all together.", default_note="the task's own"
    )
    max_running: str | None = optional(
        Text(
            "N [per ...]",
            "a number, alone or as in 2 per header tenant, 2 per argument customer",
            r"[1-9]\d{0,5}(\s+per\s+(header|argument)\s+\S+)?",
        ),
        "How many run at once at most, altogether or of each tenant, customer, ...",
        default_note="the task's own",
    )
    running_scope: str | None = optional(
        _SCOPE, "Whether that is the limit of each worker, or of all together.", default_note="the task's own"
    )
    unique: str | None = optional(
        Text(
            "by ... for DURATION",
            "what makes calls equal and for how long, as in by args for 1h, by argument order for 10m",
            r"by\s+(args|argument\s+\S+)\s+for\s+\S+",
        ),
        "A call is not sent while an equal one waits or runs. Those who send the task must have this setting, too.",
        default_note="the task's own",
    )


@dataclass(frozen=True, slots=True)
class PeriodicSettings:
    """One periodic task, sent by beat. Its section is [beat NAME]; it is set in INI files alone."""

    task: str | None = optional(one_word("NAME", "the name of a task"), "Task that is sent. Required.")
    schedule: Schedule | None = optional(  # noqa: RUF009 - a field like the others; ruff does not know Schedule
        ScheduleText(),
        "When it is sent. Required. Of every DURATION the due times are counted from 1970-01-01 00:00 UTC, so that "
        "every 1h is each full hour.",
    )
    args: Sequence[Any] = setting((), JsonArray(), "Its positional arguments.", default_note="none")
    kwargs: Mapping[str, Any] = setting(
        MappingProxyType({}), JsonObject(), "Its keyword arguments.", default_note="none"
    )
    queue: str | None = optional(
        Text("NAME", "the name of a queue", r"[^\s,]{1,200}"),
        "Queue that it is sent to.",
        default_note="where any call of the task goes",
    )
    priority: int | None = optional(
        Integer(0, 255), "Priority that it is sent with.", default_note="the task's own, else none"
    )
    expires: float | None = optional(
        Duration(minimum=units.MILLISECOND),
        "A worker that takes it later than this drops it.",
        default_note="the task's own, else never",
    )
    catch_up_limit: float | None = optional(
        Duration(minimum=units.SECOND),
        "What was due while no beat ran is sent once, when one runs again; but not if it is later than this.",
        default_note="however late it is",
    )
