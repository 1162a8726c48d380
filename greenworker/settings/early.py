"""The few settings needed before monkey-patching, such as the environment, the pool and the need for a supervisor.

This module must not import anything that touches sockets or threads (a test checks this in a fresh interpreter). It
reads the same sources as ``load_settings``, but leaves error reporting to that function, which runs later.
"""

from __future__ import annotations

import argparse
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from greenworker.settings.ini import CONFIG_FLAGS, Document, config_paths, read_files, read_ini
from greenworker.settings.kinds import Boolean
from greenworker.settings.table import ROW_BY_NAME, SettingRow
from greenworker.settings.worker import PROCESS_POOLS

WORKER_IDENTITY_VARIABLE = "_GREENWORKER_PLACE"  # set for a supervised worker: index, count, file descriptor
WORKER_NAME_VARIABLE = "_GREENWORKER_WORKER"  # set for a supervised worker: its section's NAME, or ""
_POOL = ROW_BY_NAME["worker", "pool"]
_PROCESSES = ROW_BY_NAME["worker", "processes"]
_DISABLED_INTEGRATIONS = ROW_BY_NAME["worker", "disabled_integrations"]
_LISTEN = ROW_BY_NAME["http", "listen"]


class Surroundings(NamedTuple):
    """The INI files that are named, and the settings of the other names in [worker]."""

    files: Sequence[Path]
    user: str | None
    directory: str | None
    environment_file: str | None


def find_surroundings(argv: Sequence[str], environ: Mapping[str, str]) -> Surroundings | None:
    """Return where and as whom a command is to run, or None if it has neither such settings nor an INI file."""
    try:
        paths = config_paths(_parse_flags(_POOL, argv).config_files, environ)
    except argparse.ArgumentError:
        return None
    values = [_value(ROW_BY_NAME["worker", key], argv, environ) for key in Surroundings._fields[1:]]
    return Surroundings(paths, *values) if paths or any(values) else None


def find_value(section: str, key: str, argv: Sequence[str], environ: Mapping[str, str], default: Any = None) -> Any:
    """Return a setting of a command with these arguments (excluding the program name).

    As in ``load_settings``, flags override the environment, which overrides INI files. If the value is unset or
    invalid, return ``default`` or else the setting's own; ``load_settings`` will report the error.
    """
    return _value(ROW_BY_NAME[section, key], argv, environ, default)


def find_entries(section: str, key: str, argv: Sequence[str], environ: Mapping[str, str]) -> list[Any]:
    """Return the valid values of a key in all named sections of a kind, such as ``[task PATTERN]``."""
    row = ROW_BY_NAME[section, key]
    values = []
    with suppress(argparse.ArgumentError, ValueError):  # as in ``find_value``
        for document in _documents(_parse_flags(row, argv), environ):
            entries = [each for each in document.entries if each.key == key and each.section.startswith(f"{section} ")]
            values += [row.kind.parse(each.value) for each in entries if each.value]
    return values


def is_given(row: SettingRow, argv: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether a flag, a variable or a file sets this setting."""
    try:
        return any(map(str.strip, _raw_values(row, argv, environ)))
    except argparse.ArgumentError:  # as in ``find_value``
        return True


def names_pool(argv: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether the operator has chosen a pool."""
    return bool(_value(_POOL, argv, environ, default=""))


def find_disabled_integrations(argv: Sequence[str], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Like ``find_value``, for ``[worker] disabled_integrations``."""
    return tuple(_value(_DISABLED_INTEGRATIONS, argv, environ))


def wants_supervisor(argv: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether these worker arguments call for a supervisor: for named workers, several processes or HTTP."""
    if any(_value(row, argv, environ) is not None for row in (_PROCESSES, _LISTEN)):
        return True
    try:
        documents = _documents(_parse_flags(_PROCESSES, argv), environ)
    except argparse.ArgumentError:
        return False
    return any(header.startswith("worker ") for document in documents for _, header in document.sections)


def is_supervised(environ: Mapping[str, str]) -> bool:
    """Return whether a supervisor started this process (see service/ipc.py)."""
    try:
        # A worker started by a task inherits the variable too, but not the descriptor.
        return stat.S_ISSOCK(os.fstat(supervisor_descriptor(environ)).st_mode)
    except (KeyError, OSError):
        return False


def supervisor_descriptor(environ: Mapping[str, str]) -> int:
    """Return the worker's end of the socket pair to its supervisor. Raise KeyError if it is not supervised."""
    return int(environ[WORKER_IDENTITY_VARIABLE].split()[-1])


def is_prefork_pool(text: str | None) -> bool:
    """Return whether a flag names Celery's prefork pool. greenworker has no such pool and ignores the flag."""
    return text is not None and text.strip().lower() in PROCESS_POOLS


def _value(row: SettingRow, argv: Sequence[str], environ: Mapping[str, str], default: Any = None) -> Any:
    default = row.default if default is None else default
    try:
        text = next(_raw_values(row, argv, environ), None)
        return default if text is None or not text.strip() else row.kind.parse(text.strip())
    except (argparse.ArgumentError, ValueError):
        return default


def _raw_values(row: SettingRow, argv: Sequence[str], environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the raw values given for the setting, highest precedence first."""
    flags = _parse_flags(row, argv)
    if flags.value is not None and not (row is _POOL and is_prefork_pool(flags.value)):
        yield flags.value
    entries = [entry for document in _documents(flags, environ) for entry in document.entries if entry.key == row.key]
    if is_supervised(environ) and (name := environ.get(WORKER_NAME_VARIABLE)):
        yield from (entry.value for entry in entries if entry.section == f"worker {name}" and entry.value)
    if row.variable in environ:
        yield environ[row.variable]
    yield from (entry.value for entry in entries if entry.section == row.section)


def _parse_flags(row: SettingRow, argv: Sequence[str]) -> argparse.Namespace:
    flags = argparse.ArgumentParser(allow_abbrev=False, add_help=False, exit_on_error=False)
    switch: dict[str, Any] = {"nargs": "?", "const": "yes"} if isinstance(row.kind, Boolean) else {}
    flags.add_argument(*row.flags, dest="value", **switch)
    flags.add_argument(*CONFIG_FLAGS, dest="config_files", action="append", default=[])
    return flags.parse_known_args(list(argv))[0]


def _documents(flags: argparse.Namespace, environ: Mapping[str, str]) -> list[Document]:
    """Return the INI files, highest precedence first."""
    return [read_ini(source.text or "") for source in reversed(read_files(flags.config_files, environ))]
