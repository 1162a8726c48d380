"""The flags of ``celery worker`` and ``celery beat`` that are not settings, so that their command lines work.

Flags that do correspond to settings, such as ``--time-limit``, are declared in the settings table.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping, Sequence
from typing import Any

from greenworker.errors import SettingsError, UsageError
from greenworker.settings.early import is_prefork_pool
from greenworker.settings.worker import NO_PREFORK_POOL

_FORKED = "child processes are always forked"
# Ignored flags that take a value, and why each has no effect.
_IGNORED_OPTIONS = {
    ("-O", "--optimization"): "a task is only ever handed to a free slot or child process, as with -O fair",
    ("--pool-start-method",): _FORKED,
    ("--executable",): _FORKED,
}
_IGNORED_SWITCHES = {
    ("--without-mingle",): "revoked tasks are always synchronized, and this does not delay a worker that is alone",
}
_IGNORED_BEAT_SWITCHES = {("--enable-remote-control",): "beat does not answer pings; beat --list shows what it sends"}
# What Celery's command accepts in place of --config and --loader, each with the variable that its app reads
_PROJECT_VARIABLES = {
    "CELERY_CONFIG": "CELERY_CONFIG_MODULE",
    "CONFIG_MODULE": "CELERY_CONFIG_MODULE",
    "LOADER": "CELERY_LOADER",
}
_DESCRIPTION = "These work as in Celery. The following are accepted but have no effect: {}."


def add_celery_flags(parser: argparse.ArgumentParser, *, shown: bool = True) -> None:
    """Add the flags. ``ignored_flags`` reports those with no effect, and ``process.prepare`` applies the others."""
    ignored = (names[-1] for names in (*_IGNORED_OPTIONS, *_IGNORED_SWITCHES))
    group = parser.add_argument_group("Celery worker flags", _DESCRIPTION.format(", ".join(ignored)) if shown else None)
    purge_help = "Delete all queued messages before starting." if shown else argparse.SUPPRESS
    group.add_argument("--purge", "--discard", action="store_true", help=purge_help)
    statedb_help = "Same as --statedb." if shown else argparse.SUPPRESS
    group.add_argument("-S", dest="worker.statedb", metavar="FILE", default=argparse.SUPPRESS, help=statedb_help)
    _add_process_flags(group, shown)
    for names in _IGNORED_OPTIONS:
        group.add_argument(*names, action=_Ignored, help=argparse.SUPPRESS)
    for names in _IGNORED_SWITCHES:
        group.add_argument(*names, action=_Ignored, nargs=0, help=argparse.SUPPRESS)


def add_celery_beat_flags(parser: argparse.ArgumentParser) -> None:
    """Like ``add_celery_flags``, for the flags of ``celery beat``."""
    group = parser.add_argument_group("Celery beat flags", _DESCRIPTION.format("--enable-remote-control"))
    group.add_argument(
        "-S", dest="beat.scheduler", metavar="CLASS", default=argparse.SUPPRESS, help="Same as --scheduler."
    )
    _add_process_flags(group, shown=True)
    group.add_argument("--no-enable-remote-control", action="store_true", help=argparse.SUPPRESS)
    for names in _IGNORED_BEAT_SWITCHES:
        group.add_argument(*names, action=_Ignored, nargs=0, help=argparse.SUPPRESS)


def _add_process_flags(group: argparse._ArgumentGroup, shown: bool) -> None:
    def add(*names: str, help: str, **options: Any) -> None:
        group.add_argument(*names, help=help if shown else argparse.SUPPRESS, **options)

    add("-f", dest="log.file", metavar="FILE", default=argparse.SUPPRESS, help="Same as --logfile.")
    add("-q", "--quiet", action="store_true", help="Do not print the startup banner.")
    add("--workdir", metavar="DIR", help="Change to this directory after reading the settings.")
    add("--pidfile", metavar="FILE", help="Write the PID to this file. Refuse to start if it names a running process.")
    add("--uid", metavar="USER", help="Run as this user (name or id). Requires root.")
    add("--gid", metavar="GROUP", help="Run as this group (name or id). Requires root.")
    add("--umask", metavar="MASK", help="File creation mask in octal, such as 022.")
    add("--loader", metavar="CLASS", help="Celery loader class, for a Celery project.")
    add("--skip-checks", action="store_true", help="Skip Django's system checks in a Celery project.")
    add("-D", "--detach", action="store_true", help="Run in the background. Use with --pidfile and --logfile.")


def add_global_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that Celery takes with every command, and that are not settings."""
    parser.add_argument("--workdir", metavar="DIR", help="Change to this directory after finding the settings files.")
    parser.add_argument("--loader", help=argparse.SUPPRESS)
    parser.add_argument("--skip-checks", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("-q", "--quiet", action="store_true", help=argparse.SUPPRESS)


def apply_global_options(namespace: argparse.Namespace) -> None:
    """Apply ``--workdir`` or ``[worker] directory``, ``--loader`` and ``--skip-checks``.

    If the directory is invalid, raise UsageError for the flag, and SettingsError for the setting.
    """
    for name, variable in _PROJECT_VARIABLES.items():
        if os.environ.get(name):
            os.environ[variable] = os.environ[name]
    if namespace.skip_checks:
        os.environ["CELERY_SKIP_CHECKS"] = "true"
    if namespace.loader:
        os.environ["CELERY_LOADER"] = namespace.loader
    if namespace.workdir is not None:
        _change_directory(namespace.workdir, "--workdir")
    elif directory := getattr(namespace, "project_directory", None):
        try:
            _change_directory(directory, "[worker] directory")
        except UsageError as exc:
            raise SettingsError([str(exc)]) from None
    elif directory := os.environ.get("CELERY_WORKDIR"):
        _change_directory(directory, "CELERY_WORKDIR")


def _change_directory(directory: str, source: str) -> None:
    try:
        os.chdir(directory)
    except OSError as exc:
        raise UsageError(f"{source}: expected a directory, got {directory!r}: {exc.strerror}") from None


def ignored_flags(namespace: argparse.Namespace) -> Mapping[str, str]:
    """Return the given flags that have no effect, each with the reason."""
    tables = _IGNORED_OPTIONS, _IGNORED_SWITCHES, _IGNORED_BEAT_SWITCHES
    reasons = {name: reason for table in tables for names, reason in table.items() for name in names}
    ignored = {option: reasons[option] for option in getattr(namespace, "ignored", ())}
    pool = getattr(namespace, "worker.pool", None)
    return {**ignored, f"-P {pool}": NO_PREFORK_POOL} if is_prefork_pool(pool) else ignored


class _Ignored(argparse.Action):
    """Records the flag in ``namespace.ignored``."""

    def __init__(self, option_strings: Sequence[str], dest: str, **options: Any) -> None:
        super().__init__(option_strings, "ignored", default=(), **{**options, "metavar": "VALUE"})

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, values: Any, option: str | None = None
    ) -> None:
        namespace.ignored = (*namespace.ignored, option)
