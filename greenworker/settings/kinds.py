"""The value types ("kinds") of settings, and the functions that declare a setting.

A setting is a field of a section's dataclass (in ``model``, ``worker`` or ``named``) with a SettingSpec as metadata.
Each kind parses text, formats a value, and describes the valid input.

A ValueError raised here never quotes the input, which may be a secret. The code that reports the error decides whether
to include it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import field
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol

from greenworker.base import units
from greenworker.base.records import record
from greenworker.base.resources import cpu_count

MAX_DURATION = 3_650 * units.DAY  # longer timeouts overflow the clocks of some libraries

ALWAYS = "always"
CHOOSE_SLOTS = (
    "Set the number of tasks at once that your services take, such as 100. In a prefork project, also set children to "
    "the number of processes that you want. See docs/explanation/concurrency.md"
)

_TRUE = ("yes", "true", "on", "1")
_FALSE = ("no", "false", "off", "0")


class ValueKind[T](Protocol):
    """Parses, formats and describes the values of a setting."""

    @property
    def metavar(self) -> str:
        """The placeholder for the value in ``--help``."""

    @property
    def expected(self) -> str:
        """The valid input, with unit and range: the text after "expected" in error messages."""

    @property
    def multiline(self) -> bool:
        """Whether the value may continue on indented lines."""

    def parse(self, text: str) -> T:
        """Return the value of ``text``, which is stripped and not empty. Raise ValueError if it is invalid."""

    def format(self, value: T) -> str:
        """Return text that :meth:`parse` reads back as an equal value."""


class _OneLine:
    """Base class of single-line kinds."""

    multiline = False


@record
class Integer(_OneLine):
    """An integer."""

    minimum: int
    maximum: int
    metavar: str = "N"

    @property
    def expected(self) -> str:
        return f"an integer from {self.minimum} to {self.maximum}"

    def parse(self, text: str) -> int:
        if not re.fullmatch(r"[+-]?[0-9]{1,18}", text) or not self.minimum <= int(text) <= self.maximum:
            raise ValueError(self.expected)
        return int(text)

    def format(self, value: int) -> str:
        return str(value)


@record
class SlotCount(Integer):
    """The number of slots in a pool. ``settings/load`` turns Celery's flag ``-c auto`` into a number."""

    def parse(self, text: str) -> int:
        if text.lower() == "auto":
            raise ValueError(f"a number, because the worker does not search for one. {CHOOSE_SLOTS}")
        return Integer.parse(self, text)


@record
class ProcessCount(Integer):
    """A number of processes. ``auto`` means one per CPU available to this process or its container."""

    @property
    def expected(self) -> str:
        return f"an integer from {self.minimum} to {self.maximum}, or auto for one per CPU"

    def parse(self, text: str) -> int:
        if text.lower() != "auto":
            return Integer.parse(self, text)
        return min(cpu_count(), self.maximum)


@record
class Number(_OneLine):
    """A number that may have a fraction."""

    minimum: float
    maximum: float
    metavar: str = "N"

    @property
    def expected(self) -> str:
        return f"a number from {self.minimum:g} to {self.maximum:g}"

    def parse(self, text: str) -> float:
        if not re.fullmatch(r"[0-9]{1,18}(\.[0-9]{1,9})?", text) or not self.minimum <= float(text) <= self.maximum:
            raise ValueError(self.expected)
        return float(text)

    def format(self, value: float) -> str:
        return str(int(value)) if value.is_integer() else f"{value:.9f}".rstrip("0")


@record
class Duration(_OneLine):
    """Seconds, written ``30s``, ``5m``, ``1h``, ``500ms``."""

    minimum: float = 0.0
    maximum: float = MAX_DURATION
    metavar: str = "DURATION"

    @property
    def expected(self) -> str:
        low, high = units.format_duration(self.minimum), units.format_duration(self.maximum)
        bounds = f" of at least {low}" if self.minimum else ""
        if self.maximum < MAX_DURATION:
            bounds = f" from {low} to {high}"
        return f"a duration{bounds}, such as 30s, 5m, 1h or 500ms (a plain number is seconds)"

    def parse(self, text: str) -> float:
        try:
            seconds = units.parse_duration(text)
        except ValueError:
            raise ValueError(self.expected) from None
        if seconds > self.maximum:
            raise ValueError(f"{self.expected}, of at most {units.format_duration(self.maximum)}")
        if seconds < self.minimum:
            raise ValueError(self.expected)
        return seconds

    def format(self, value: float) -> str:
        return units.format_duration(value)


@record
class DurationOrNo(_OneLine):
    """A duration, or ``no``, whose value is 0."""

    duration: Duration
    metavar: str = "DURATION|no"

    @property
    def expected(self) -> str:
        return f"no, or {self.duration.expected}"

    def parse(self, text: str) -> float:
        try:
            return 0.0 if text.lower() in _FALSE else self.duration.parse(text)
        except ValueError:
            raise ValueError(self.expected) from None

    def format(self, value: float) -> str:
        return self.duration.format(value) if value else "no"


@record
class Durations(_OneLine):
    """One duration, or a tuple of them if the text has a comma."""

    metavar: str = "DURATION,..."
    expected: str = "a duration such as 5s, or a list such as 5s, 5m, 30m, 2h"

    def parse(self, text: str) -> float | tuple[float, ...]:
        try:
            if "," not in text:
                return Duration().parse(text)
            return tuple(Duration().parse(part) for part in text.strip().removesuffix(",").split(","))
        except ValueError:
            raise ValueError(self.expected) from None

    def format(self, value: float | tuple[float, ...]) -> str:
        if not isinstance(value, tuple):
            return units.format_duration(value)
        text = ", ".join(map(units.format_duration, value))
        return text if len(value) > 1 else f"{text},"


@record
class Size(_OneLine):
    """Bytes, written ``64MiB``, ``512KiB``."""

    minimum: int
    maximum: int
    metavar: str = "SIZE"

    @property
    def expected(self) -> str:
        low, high = units.format_size(self.minimum), units.format_size(self.maximum)
        return f"a size from {low} to {high}, such as 64MiB or 512KiB (a plain number is bytes)"

    def parse(self, text: str) -> int:
        try:
            size_bytes = units.parse_size(text)
        except ValueError:
            raise ValueError(self.expected) from None
        if not self.minimum <= size_bytes <= self.maximum:
            raise ValueError(self.expected)
        return size_bytes

    def format(self, value: int) -> str:
        return units.format_size(value)


MAX_SLOTS = 1_000_000


class SlotRange(NamedTuple):
    """The maximum and minimum number of slots in a pool."""

    maximum: int
    minimum: int


@record
class SlotRanges(_OneLine):
    """The maximum and minimum number of slots, in either order, as in Celery. A minimum of 0, or none, means 1."""

    metavar: str = "MAX,MIN"
    expected: str = f"the maximum and minimum number of slots, such as 500,10, each from 1 to {MAX_SLOTS}"

    def parse(self, text: str) -> SlotRange:
        found = re.fullmatch(r"([0-9]{1,7})(?:\s*,\s*([0-9]{1,7}))?", text)
        if found is None:
            raise ValueError(self.expected)
        numbers = int(found[1]), int(found[2] or 0)
        if not 1 <= max(numbers) <= MAX_SLOTS:
            raise ValueError(self.expected)
        return SlotRange(max(numbers), max(1, min(numbers)))

    def format(self, value: SlotRange) -> str:
        return f"{value.maximum},{value.minimum}"


@record
class SocketAddress:
    """A server's listen address: ``host`` and ``port``, or the Unix socket ``path`` if that is not empty."""

    host: str = ""
    port: int = 0
    path: str = ""

    @property
    def is_local(self) -> bool:
        """Whether the address is reachable only from this machine."""
        if self.path or self.host == "localhost":
            return True
        import ipaddress  # imported lazily: few processes need it

        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:  # a hostname, or empty (all interfaces)
            return False

    def __str__(self) -> str:
        if self.path:
            return f"unix:{self.path}"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@record
class ListenAddress(_OneLine):
    """A SocketAddress, written ``HOST:PORT`` or ``unix:/PATH``. Port 0 picks a free port."""

    metavar: str = "ADDRESS"
    expected: str = "HOST:PORT, such as 127.0.0.1:9270 or [::1]:9270, or unix:/PATH for a Unix socket"

    def parse(self, text: str) -> SocketAddress:
        if re.fullmatch(r"unix:/[^\0\n]{1,106}", text):  # the length limit of a socket path
            return SocketAddress(path=text.removeprefix("unix:"))
        found = re.fullmatch(r"(?:\[([0-9A-Fa-f:.%]+)\]|([\w.\-]*)):([0-9]{1,5})", text)
        if found is None or int(found[3]) > 65_535:
            raise ValueError(self.expected)
        return SocketAddress(found[1] or found[2], int(found[3]))

    def format(self, value: SocketAddress) -> str:
        return str(value)


@record
class Boolean(_OneLine):
    """Yes or no."""

    metavar: str = "yes|no"
    expected: str = "yes or no (or true/false, on/off, 1/0)"

    def parse(self, text: str) -> bool:
        if text.lower() not in _TRUE + _FALSE:
            raise ValueError(self.expected)
        return text.lower() in _TRUE

    def format(self, value: bool) -> str:
        return "yes" if value else "no"


@record
class BooleanOrAlways(Boolean):
    """Yes, no, or ALWAYS."""

    metavar: str = "yes|no|always"
    expected: str = "yes, no or always"

    def parse(self, text: str) -> Any:
        return ALWAYS if text.lower() == ALWAYS else Boolean.parse(self, text)

    def format(self, value: bool | str) -> str:
        return ALWAYS if value == ALWAYS else Boolean.format(self, bool(value))


@record
class Choice(_OneLine):
    """One of a few words, case-insensitive. The parsed value is spelled as in ``choices``."""

    choices: tuple[str, ...]
    aliases: tuple[tuple[str, str], ...] = ()  # other spellings, each with its choice

    @property
    def metavar(self) -> str:
        return "|".join(self.choices)

    @property
    def expected(self) -> str:
        return f"one of {', '.join(self.choices)}"

    def parse(self, text: str) -> str:
        for spelling, choice in (*zip(self.choices, self.choices, strict=True), *self.aliases):
            if text.lower() == spelling.lower():
                return choice
        raise ValueError(self.expected)

    def format(self, value: str) -> str:
        return value


@record
class Text(_OneLine):
    """One line of text that fully matches ``pattern``."""

    metavar: str = "TEXT"
    expected: str = "one line of text"
    pattern: str = r"[^\n]+"

    def parse(self, text: str) -> str:
        if not re.fullmatch(self.pattern, text):
            raise ValueError(self.expected)
        return text

    def format(self, value: str) -> str:
        return value


def one_word(metavar: str, expected: str) -> Text:
    """Return a kind for text without whitespace."""
    return Text(metavar, expected, r"\S{1,255}")


@record
class Names:
    """Names separated by commas or whitespace, each matching ``pattern``. Duplicates are dropped."""

    metavar: str = "NAME,..."
    expected: str = "names separated by commas"
    # Rejects what was probably meant as a comment or a quoted string (leading #, ; or quote), or as a separator (a
    # trailing ";" or punctuation alone).
    pattern: str = r"(?![#;'\"])(?=[^,]*\w)[^,\s=]{0,199}[^,\s=;]"
    multiline: bool = True

    def parse(self, text: str) -> tuple[str, ...]:
        names = tuple(dict.fromkeys(name for name in re.split(r"[,\s]+", text) if name))
        if not names or not all(re.fullmatch(self.pattern, name) for name in names):
            raise ValueError(self.expected)
        return names

    def format(self, value: tuple[str, ...]) -> str:
        return ", ".join(value)


@record
class Lines:
    """One item on each line, which may contain spaces and commas."""

    metavar: str
    expected: str
    multiline: bool = True

    def parse(self, text: str) -> tuple[str, ...]:
        if not text.strip():
            raise ValueError(self.expected)
        return tuple(line.strip() for line in text.splitlines() if line.strip())

    def format(self, value: tuple[str, ...]) -> str:
        return "\n".join(value)


@record
class Arguments:
    """Broker-specific queue arguments: ``x-max-length=1000, x-overflow=reject-publish``.

    Brokers expect typed values, so integers and true/false are converted. Everything else stays a string.
    """

    metavar: str = "x-NAME=VALUE,..."
    expected: str = "x-name=value pairs separated by commas, such as x-max-length=1000, x-overflow=reject-publish"
    multiline: bool = True

    def parse(self, text: str) -> Mapping[str, Any]:
        arguments: dict[str, Any] = {}
        for part in filter(None, (part.strip() for part in re.split(r"[,\n]", text))):
            pair = re.fullmatch(r"(x-[A-Za-z0-9.\-]{1,100})\s*=\s*([^\s,=]{1,200})", part)
            if pair is None or pair[1] in arguments:
                raise ValueError(self.expected)
            arguments[pair[1]] = _broker_value(pair[2])
        return MappingProxyType(arguments)

    def format(self, value: Mapping[str, Any]) -> str:
        return ", ".join(
            f"{name}={str(item).lower() if isinstance(item, bool) else item}" for name, item in value.items()
        )


def _broker_value(text: str) -> int | bool | str:
    if re.fullmatch(r"0|-?[1-9][0-9]{0,17}", text):
        return int(text)
    return text == "true" if text in ("true", "false") else text


# --- declaring a setting


Switches = tuple[tuple[str, str], ...]  # flags that take no argument, each with the value it sets


@record
class SettingSpec:
    """The description of a setting, apart from its name and default, which come from the dataclass field."""

    kind: ValueKind[Any]
    help: str
    short_flags: tuple[str, ...]  # in addition to --section-key, which every setting has
    switches: Switches
    secret: bool
    default_note: str  # describes the default in words


def setting[T](
    default: T,
    kind: ValueKind[T],
    help: str,
    *,
    flags: tuple[str, ...] = (),
    switches: Switches = (),
    secret: bool = False,
    default_note: str = "",
) -> T:
    """Declare a setting that always has a value."""
    spec = SettingSpec(kind, help, flags, switches, secret, default_note)
    if isinstance(default, Mapping):
        return field(default_factory=lambda: default, metadata={"spec": spec})
    return field(default=default, repr=not secret, metadata={"spec": spec})


def optional[T](
    kind: ValueKind[T], help: str, *, flags: tuple[str, ...] = (), secret: bool = False, default_note: str = "not set"
) -> T | None:
    """Declare a setting that is None if it is unset or empty."""
    spec = SettingSpec(kind, help, flags, (), secret, default_note)
    return field(default=None, repr=not secret, metadata={"spec": spec})
