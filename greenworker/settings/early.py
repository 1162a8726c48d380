"""Finds the few settings that count before anything is patched: the pool, and whether there is a supervisor.

A rule of this module: it imports nothing that touches sockets or threads (a test checks this in a new interpreter). It
reads the same places as ``load_settings``, which runs later, but leaves it to that to report mistakes.
"""

from __future__ import annotations

import argparse
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NoReturn

from greenworker.settings.ini import CONFIG_FLAGS, read_files, read_ini
from greenworker.settings.table import ROW_BY_NAME, Row
from greenworker.settings.worker import PROCESS_POOLS

PLACE = "_GREENWORKER_PLACE"  # in a worker's environment: number, count, descriptor
_POOL = ROW_BY_NAME["worker", "pool"]
_PROCESSES = ROW_BY_NAME["worker", "processes"]
_LISTEN = ROW_BY_NAME["http", "listen"]


def find_pool(argv: Sequence[str], environ: Mapping[str, str]) -> str:
    """Return the pool that a command with these arguments (without the program's name) will use.

    As in ``load_settings``, flags override the environment, which overrides INI files, which override the default. If
    the name is invalid, returns the default: ``load_settings`` will report it.
    """
    return str(_value(_POOL, argv, environ))


def wants_supervisor(argv: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Whether ``greenworker worker`` with these arguments starts others: several workers, or one beside a server."""
    return any(_value(row, argv, environ) is not None for row in (_PROCESSES, _LISTEN))


def has_place(environ: Mapping[str, str]) -> bool:
    """Whether a supervisor has started this process: see service/ipc.py."""
    try:
        # In a worker that a task has started, which inherits the environment, the descriptor is closed.
        return stat.S_ISSOCK(os.fstat(place_descriptor(environ)).st_mode)
    except (KeyError, OSError):
        return False


def place_descriptor(environ: Mapping[str, str]) -> int:
    """The worker's end of the sockets to its supervisor. Raises KeyError if it has none."""
    return int(environ[PLACE].split()[-1])


def is_celerys_pool(text: str | None) -> bool:
    """Whether a flag names Celery's pool of processes. There is none here, so the flag counts as not given."""
    return text is not None and text.strip().lower() in PROCESS_POOLS


def _value(row: Row, argv: Sequence[str], environ: Mapping[str, str]) -> Any:
    try:
        text = next(_texts(row, argv, environ), None)
        return row.default if text is None or not text.strip() else row.kind.parse(text.strip())
    except (_BadCommandLineError, ValueError):
        return row.default


def _texts(row: Row, argv: Sequence[str], environ: Mapping[str, str]) -> Iterator[str]:
    """What is given for the setting; what counts comes first."""
    flags = _Flags(allow_abbrev=False, add_help=False)
    flags.add_argument(*row.flags, dest="value")
    flags.add_argument(*CONFIG_FLAGS, dest="config_files", action="append", default=[])
    known = flags.parse_known_args(list(argv))[0]
    if known.value is not None and not (row is _POOL and is_celerys_pool(known.value)):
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


class _BadCommandLineError(Exception):
    """The command line is wrong; the command's own parser will say so."""


class _Flags(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise _BadCommandLineError(message)
