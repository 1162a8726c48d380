"""The settings table: a SettingRow with all the names of each setting, built from the section dataclasses."""

from __future__ import annotations

import inspect
import keyword
from collections.abc import Iterator
from dataclasses import MISSING, fields
from typing import Any

from greenworker.base.records import record
from greenworker.settings.celery_defaults import CELERY_DEFAULTS
from greenworker.settings.ini import CONFIG_VARIABLE
from greenworker.settings.kinds import SettingSpec
from greenworker.settings.model import (
    AgentSettings,
    BeatSettings,
    BrokerSettings,
    ClusterSettings,
    EventsSettings,
    GuardianSettings,
    HttpSettings,
    LogSettings,
    ResultsSettings,
    SecuritySettings,
    TaskSettings,
)
from greenworker.settings.named import (
    HostSettings,
    LimitSettings,
    PeriodicSettings,
    QueueSettings,
    RouteSettings,
    TaskPatternSettings,
)
from greenworker.settings.named_workers import NamedWorkerSettings
from greenworker.settings.worker import ConsumerSettings, WorkerSettings

PREFIX = "GREENWORKER_"

# Environment variables with our prefix that are not settings, and their purpose
INSTANCE_VARIABLE = "GREENWORKER_INSTANCE"
OTHER_VARIABLES = {
    CONFIG_VARIABLE: "the INI file to read if -C/--config is not given",
    INSTANCE_VARIABLE: "the systemd instance name, used as the node name if [worker] name is not set",
}


@record
class SettingRow(SettingSpec):
    """One setting. ``default`` is None if the setting is disabled or computed by default."""

    section: str
    key: str
    default: Any

    @property
    def attribute(self) -> str:
        """The name of the dataclass field: the key, with an underscore appended if it is a Python keyword."""
        return f"{self.key}_" if keyword.iskeyword(self.key) else self.key

    def value_in(self, values: Any) -> Any:
        """Return the setting's value in ``values``, an instance of the section's dataclass."""
        return getattr(values, self.attribute)

    def is_representable(self, value: Any) -> bool:
        """Return whether an INI file can express ``value``, which may come from a Celery project."""
        try:
            return value is None or value == self.default or bool(self.kind.parse(self.kind.format(value)) == value)
        except (ValueError, TypeError, AttributeError):  # a value of the wrong type may fail to format
            return False

    @property
    def name(self) -> str:
        """The name used in messages."""
        return f"[{self.section}] {self.key}"

    @property
    def flag(self) -> str:
        """The long flag, which every setting has."""
        return f"--{self.section}-{self.key}".replace("_", "-")

    @property
    def flags(self) -> tuple[str, ...]:
        """All flags, the short aliases first."""
        return (*self.short_flags, self.flag)

    @property
    def variable(self) -> str:
        """The environment variable."""
        return f"{PREFIX}{self.section}_{self.key}".upper()

    @property
    def default_text(self) -> str:
        """The default for display: a value as written in a file, or a description."""
        return self.default_note or self.kind.format(self.default)

    def celery_default_text(self, quote: str = "") -> str:
        """Return the default of a Celery project for display, with its value in ``quote``; "" if it is the same."""
        default = CELERY_DEFAULTS.get((self.section, self.key))
        is_in_named_section = ROW_BY_NAME.get((self.section, self.key)) != self  # [task PATTERN] has an isolation too
        if default is None or is_in_named_section:
            return ""
        if default.value is None:
            return default.wording
        return default.wording.format(f"{quote}{self.kind.format(default.value)}{quote}")


@record
class Section:
    """A section of the INI file, and the dataclass that defines its settings.

    A section with ``of`` can occur many times, such as [queue NAME], where ``of`` is "NAME". The Settings attribute
    named by ``plural`` maps each NAME to its values.
    """

    name: str
    model: type[Any]
    of: str = ""
    plural: str = ""
    example: str = ""

    @property
    def help(self) -> str:
        """The description, taken from the dataclass's docstring."""
        return inspect.cleandoc(str(self.model.__doc__))

    @property
    def title(self) -> str:
        """The header as shown in the documentation."""
        return self.header(self.of)

    def header(self, name: str) -> str:
        """Return the header in an INI file. ``name`` is only used for sections such as [queue NAME]."""
        return f"[{self.name} {name}]" if name else f"[{self.name}]"

    @property
    def rows(self) -> tuple[SettingRow, ...]:
        """The settings, in field order."""
        return tuple(_rows(self))

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys of the settings."""
        return tuple(row.key for row in self.rows)


SECTIONS = (
    Section("worker", WorkerSettings),
    Section("consumer", ConsumerSettings),
    Section("agent", AgentSettings),
    Section("task", TaskSettings),
    Section("broker", BrokerSettings),
    Section("results", ResultsSettings),
    Section("events", EventsSettings),
    Section("cluster", ClusterSettings),
    Section("security", SecuritySettings),
    Section("beat", BeatSettings),
    Section("guardian", GuardianSettings),
    Section("http", HttpSettings),
    Section("log", LogSettings),
)
QUEUE = Section("queue", QueueSettings, "NAME", "queues", "celery")
ROUTE = Section("route", RouteSettings, "PATTERN", "routes", "shop.*")
LIMIT = Section("limit", LimitSettings, "PATTERN", "limits", "shop.*")
HOST = Section("host", HostSettings, "PATTERN", "hosts", "api.example.org")
PERIODIC = Section("beat", PeriodicSettings, "NAME", "periodic", "nightly")
TASK_PATTERN = Section("task", TaskPatternSettings, "PATTERN", "tasks", "reports.*")
NAMED_WORKER = Section("worker", NamedWorkerSettings, "NAME", "workers", "export")
NAMED_SECTIONS = (NAMED_WORKER, QUEUE, ROUTE, LIMIT, HOST, TASK_PATTERN, PERIODIC)


def _rows(section: Section) -> Iterator[SettingRow]:
    for field in fields(section.model):
        if field.name == "emptied":  # not a setting: see PatternSettings
            continue
        spec: SettingSpec = field.metadata["spec"]
        described = {part.name: getattr(spec, part.name) for part in fields(spec)}
        default = field.default_factory() if field.default_factory is not MISSING else field.default
        yield SettingRow(**described, section=section.name, key=field.name.rstrip("_"), default=default)


ROWS = tuple(row for section in SECTIONS for row in section.rows)
NAMED_ROWS = tuple(row for section in NAMED_SECTIONS for row in section.rows)

ROW_BY_NAME = {(row.section, row.key): row for row in ROWS}
NAMED_ROW_BY_NAME = {(row.section, row.key): row for row in NAMED_ROWS}
ROW_BY_VARIABLE = {row.variable: row for row in ROWS}


def split_section(section: str) -> tuple[str, str]:
    """Return ("queue", NAME) for ``queue NAME``, and likewise for the other named sections.

    For any other section, the second item is empty.
    """
    word, _, name = section.partition(" ")
    is_named = any(word == named.name for named in NAMED_SECTIONS)
    return (word, name.strip()) if is_named and name.strip() else (section, "")


def find_row(section: str, key: str) -> SettingRow | None:
    """Return the row for ``[section] key``, or None. ``section`` may be a named one, such as ``queue NAME``."""
    word, name = split_section(section)
    return NAMED_ROW_BY_NAME.get((word, key)) if name else ROW_BY_NAME.get((word, key))
