"""The few settings needed before monkey-patching: the pool, the integrations, and whether there is a supervisor.

This module must not import anything that touches sockets or threads (a test checks this in a fresh interpreter). It
reads the same sources as ``load_settings``, but leaves error reporting to that function, which runs later.
"""

from __future__ import annotations

import argparse
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from greenworker.settings.ini import CONFIG_FLAGS, read_files, read_ini
from greenworker.settings.table import ROW_BY_NAME, SettingRow
from greenworker.settings.worker import PROCESS_POOLS

WORKER_IDENTITY_VARIABLE = "_GREENWORKER_PLACE"  # set for a supervised worker: index, count, file descriptor
_POOL = ROW_BY_NAME["worker", "pool"]
_PROCESSES = ROW_BY_NAME["worker", "processes"]
_DISABLED_INTEGRATIONS = ROW_BY_NAME["worker", "disabled_integrations"]
_LISTEN = ROW_BY_NAME["http", "listen"]


def find_pool(argv: Sequence[str], environ: Mapping[str, str]) -> str:
    """Return the pool that a command with these arguments (excluding the program name) will use.

    As in ``load_settings``, flags override the environment, which overrides INI files, which override the default. If
    the name is invalid, return the default; ``load_settings`` will report the error.
    """
    return str(_value(_POOL, argv, environ))


def find_disabled_integrations(argv: Sequence[str], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Like ``find_pool``, for ``[worker] disabled_integrations``."""
    return tuple(_value(_DISABLED_INTEGRATIONS, argv, environ))


def wants_supervisor(argv: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether these worker arguments call for a supervisor: for several processes, or for the HTTP server."""
    return any(_value(row, argv, environ) is not None for row in (_PROCESSES, _LISTEN))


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


def _value(row: SettingRow, argv: Sequence[str], environ: Mapping[str, str]) -> Any:
    try:
        text = next(_raw_values(row, argv, environ), None)
        return row.default if text is None or not text.strip() else row.kind.parse(text.strip())
    except (argparse.ArgumentError, ValueError):
        return row.default


def _raw_values(row: SettingRow, argv: Sequence[str], environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the raw values given for the setting, highest precedence first."""
    flags = argparse.ArgumentParser(allow_abbrev=False, add_help=False, exit_on_error=False)
    flags.add_argument(*row.flags, dest="value")
    flags.add_argument(*CONFIG_FLAGS, dest="config_files", action="append", default=[])
    known = flags.parse_known_args(list(argv))[0]
    if known.value is not None and not (row is _POOL and is_prefork_pool(known.value)):
        yield known.value
    if row.variable in environ:
        yield environ[row.variable]
    for source in reversed(read_files(known.config_files, environ)):
        if source.text is not None:
            yield from (
                entry.value
                for entry in read_ini(source.text).entries
                if (entry.section, entry.key) == (row.section, row.key)
            )
