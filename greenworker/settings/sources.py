"""Reads settings from their three sources: files, the environment and the command line.

A SettingsProblem quotes a value only if the setting is known and not secret. The value of an unknown name is never
quoted, because the name may be a misspelled secret setting.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from greenworker.base.records import record
from greenworker.base.spelling import close_matches
from greenworker.settings import named_workers, table
from greenworker.settings.ini import COMMENT, CONTROL, Document, IniEntry, SourceFile, normalize_key, read_ini
from greenworker.settings.model import Origin
from greenworker.settings.removed import advice_for_removed
from greenworker.settings.secrets import HIDDEN, mask_url

_MAX_SHOWN_CHARS = 80
# What Kubernetes puts into every pod's environment for a Service named greenworker or greenworker-SOMETHING
_SERVICE_LINK = re.compile(r"\w+_(SERVICE_(HOST|PORT\w*)=|PORT=(tcp|udp|sctp)://|PORT_[0-9]+_(TCP|UDP|SCTP)\w*=)")
_SECTION_NAMES = tuple(section.name for section in table.SECTIONS)


class SettingsLayer(enum.IntEnum):
    """The sources of values. Later ones override earlier ones."""

    FILES = 0
    ENVIRONMENT = 1
    OVERRIDES = 2


@dataclass(frozen=True, slots=True, order=True)
class SettingsProblem:
    """One configuration error. Errors sort by source: files in reading order, the environment, the command line."""

    rank: tuple[SettingsLayer, int]
    where: str
    line: int
    text: str

    def __str__(self) -> str:
        return f"{self.where}:{self.line}: {self.text}" if self.line else f"{self.where}: {self.text}"


@record
class RawValue:
    """The unparsed value of a setting. ``section`` includes the NAME of sections such as ``queue NAME``."""

    row: table.SettingRow
    section: str
    text: str
    rank: tuple[SettingsLayer, int]
    where: str
    line: int = 0

    @property
    def layer(self) -> SettingsLayer:
        """The source of the value."""
        return self.rank[0]

    @property
    def name(self) -> tuple[str, str]:
        """The section and key."""
        return self.section, self.row.key

    @property
    def origin(self) -> Origin:
        """The origin, as ``Settings.origin`` returns it."""
        if self.layer is SettingsLayer.FILES:
            return Origin("file", f"{self.where}:{self.line}" if self.line else self.where)
        return Origin("environment" if self.layer is SettingsLayer.ENVIRONMENT else "override", self.where)

    def problem(self, text: str) -> SettingsProblem:
        """Return a problem located where this value was set."""
        where = f"environment: {self.where}" if self.layer is SettingsLayer.ENVIRONMENT else self.where
        return SettingsProblem(self.rank, where, self.line, text)

    def convert(self) -> tuple[Any, SettingsProblem | None]:
        """Return (value, None), or (default, problem) if the text is invalid. Empty text means the default."""
        if not self.text and _may_be_empty(self.row):
            return self.row.default, None
        reason = _syntax_error(self)
        if not reason:
            try:
                return self.row.kind.parse(self.text), None
            except ValueError as error:  # never quotes the value: see kinds
                reason = f"expected {error}{self._comment_hint()}"
        return self.row.default, self.problem(
            f"bad value {_quoted(self)} for [{self.section}] {self.row.key}: {reason}"
        )

    def _comment_hint(self) -> str:
        """Return a hint if the value seems to end in an inline comment, which many INI dialects allow."""
        return "; comments must be on their own line" if self.line and COMMENT.search(self.text) else ""


def from_file(source: SourceFile, order: int) -> tuple[list[RawValue], list[SettingsProblem]]:
    """Return the values and problems of a file; ``order`` is its position among the files."""
    where, rank = str(source.path), (SettingsLayer.FILES, order)
    if source.text is None:
        return [], [SettingsProblem(rank, where, source.line or 0, source.problem)]
    document = read_ini(source.text)
    problems = [SettingsProblem(rank, where, line, text) for line, text in _document_problems(document)]
    given = [
        RawValue(row, entry.section, entry.value, rank, where, entry.line)
        for entry in document.entries
        if (row := table.find_row(entry.section, entry.key)) is not None
    ]
    return given, problems


def from_environment(environ: Mapping[str, str]) -> tuple[list[RawValue], list[SettingsProblem]]:
    """Return the values and problems of the GREENWORKER_ variables. An unknown variable is a problem."""
    rank = (SettingsLayer.ENVIRONMENT, 0)
    given: list[RawValue] = []
    problems: list[SettingsProblem] = []
    for variable in sorted(environ):
        row = table.ROW_BY_VARIABLE.get(variable)
        if row is not None:
            given.append(RawValue(row, row.section, environ[variable].strip(), rank, variable))
        elif variable in table.OTHER_VARIABLES or _SERVICE_LINK.match(f"{variable}={environ[variable]}"):
            continue
        elif variable.startswith(table.PREFIX):
            problems.append(
                SettingsProblem(rank, "environment", 0, f"unknown variable {variable!a}; {_variable_hint(variable)}")
            )
    return given, problems


def from_overrides(overrides: Mapping[tuple[str, str], str]) -> list[RawValue]:
    """Return the values from the command line. Raise KeyError for an unknown setting, which would be a bug."""
    return [
        RawValue(table.ROW_BY_NAME[name], name[0], text.strip(), (SettingsLayer.OVERRIDES, 0), "command line")
        for name, text in overrides.items()
    ]


def _may_be_empty(row: table.SettingRow) -> bool:
    return row.default in (None, (), "", {})


def _syntax_error(given: RawValue) -> str:
    """Return why the text is invalid for any kind, or an empty string."""
    if CONTROL.search(given.text):
        return "expected text, got a control character or bytes that are not UTF-8"
    if not given.text:
        return f"expected {given.row.kind.expected}"
    # Unlike in a shell, quotes would be part of the value
    if given.text[0] in "'\"" and given.text[0] == given.text[-1]:
        return f"expected {given.row.kind.expected}, without quotation marks"
    if "\n" in given.text and not given.row.kind.multiline:
        return f"expected {given.row.kind.expected}, on one line (an indented line continues the previous value)"
    return ""


def _quoted(given: RawValue) -> str:
    if given.row.secret:
        return HIDDEN
    # Show only the first line: the others may be a secret that was accidentally indented into this value.
    text, newline, _ = given.text.partition("\n")
    text = mask_url(text) if "://" in text else text
    if newline:
        return f"{text[:_MAX_SHOWN_CHARS]!a} and more lines"
    return ascii(text) if len(text) <= _MAX_SHOWN_CHARS else f"{text[:_MAX_SHOWN_CHARS]!a}..."


def _document_problems(document: Document) -> Iterator[tuple[int, str]]:
    yield from document.problems
    for line, section in document.sections:
        if not _is_section(section):
            yield line, _unknown_section(section)
        word, name = table.split_section(section)
        if word == named_workers.SECTION and name and not re.fullmatch(named_workers.NAME_PATTERN, name):
            yield line, f"bad name in [{section}]: expected letters, digits, and . _ or -, such as [worker export]"
    for entry in document.entries:
        if not _is_section(entry.section):
            continue
        if advice := advice_for_removed(entry.key):
            yield entry.line, f"unknown key {entry.written!r} in section [{entry.section}]; {advice}"
        elif table.find_row(entry.section, entry.key) is None:
            yield entry.line, _unknown_key(entry)
        yield from _misindented_lines(entry)


def _is_section(section: str) -> bool:
    return section in _SECTION_NAMES or bool(table.split_section(section)[1])


def _unknown_section(section: str) -> str:
    word, _, name = section.partition(" ")
    for named in table.NAMED_SECTIONS:
        if joined := re.fullmatch(rf"{named.name}s?[:./=_-]+ ?(\S*[\w*])", section, re.IGNORECASE):
            return f"unknown section [{section}]; did you mean {named.header(joined[1])}?"
        if word == named.name:
            return f"section [{named.name}] needs a {named.of}: expected {named.title}"
        if name and _closest_match(word, (named.name,)):
            return f"unknown section [{section}]; did you mean {named.header(name)}?"
    hint = _closest_match(section, _SECTION_NAMES)
    if hint:
        return f"unknown section [{section}]; did you mean [{hint}]?"
    titles = ", ".join(known.title for known in (*table.SECTIONS, *table.NAMED_SECTIONS))
    return f"unknown section [{section}]; expected one of {titles}"


def _variable_hint(variable: str) -> str:
    if advice := advice_for_removed(variable):
        return advice
    key = variable.removeprefix(table.PREFIX)
    without_section = [row.variable for row in table.ROWS if row.key.upper() == key]
    if without_section:
        return f"did you mean {' or '.join(without_section)}?"
    names = (name.removeprefix(table.PREFIX) for name in (*table.ROW_BY_VARIABLE, *table.OTHER_VARIABLES))
    hint = _closest_match(key, names)
    return f"did you mean {table.PREFIX}{hint}?" if hint else "variables are named GREENWORKER_SECTION_KEY"


def _unknown_key(entry: IniEntry) -> str:
    problem = f"unknown key {entry.written!r} in section [{entry.section}]"
    sections = [each for each in (*table.SECTIONS, *table.NAMED_SECTIONS) if each is not table.NAMED_WORKER]
    if table.split_section(entry.section)[0] == named_workers.SECTION and ("worker", entry.key) in table.ROW_BY_NAME:
        return f"{problem}; it applies to all workers of the service, and belongs in [worker]"
    current = _section(entry.section)
    owners = [section.title for section in sections if entry.key in section.keys]
    if owners and f"{entry.key}s" not in current.keys:
        return f"{problem}; it belongs in {' or '.join(owners)}"
    flag = f"--{entry.key}".replace("_", "-")  # these are often Celery's names: broker_url, result_backend
    for row in table.ROWS:
        if flag in row.flags:
            is_overridable = current is table.NAMED_WORKER and named_workers.KEYS.get(row.key) == row.section
            section_hint = "" if row.section == entry.section or is_overridable else f" in [{row.section}]"
            return f"{problem}; did you mean {row.key!r}{section_hint}?"
    hint = _closest_match(entry.key, current.keys)
    if hint:
        return f"{problem}; did you mean {hint!r}?"
    for section in sections:
        hint = _closest_match(entry.key, section.keys, cutoff=0.8)
        if hint:
            return f"{problem}; did you mean {hint!r} in {section.title}?"
    return f"{problem}; valid keys are {', '.join(current.keys)}"


def _misindented_lines(entry: IniEntry) -> Iterator[tuple[int, str]]:
    """Yield an error for each continuation line that looks like an accidentally indented key or section."""
    for line, text in entry.continued:
        key, equals, _ = text.partition("=")
        header = text[1:-1].strip() if text.startswith("[") and text.endswith("]") else ""
        if equals and table.find_row(entry.section, normalize_key(key.strip())) is not None:
            what = f"key {key.strip()!r}"
        elif header and _is_section(header):
            what = f"section [{header}]"
        else:
            continue
        yield line, f"{what} is indented, which makes it part of {entry.key!r} above; remove the indentation"


def _section(header: str) -> table.Section:
    word, name = table.split_section(header)
    return next(section for section in (table.NAMED_SECTIONS if name else table.SECTIONS) if section.name == word)


def _closest_match(name: str, names: Iterable[str], cutoff: float = 0.6) -> str:
    return next(iter(close_matches(name, names, cutoff=cutoff)), "")
