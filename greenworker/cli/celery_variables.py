"""The environment variables that Celery's commands accept in place of flags, such as CELERY_WORKER_QUEUES.

They apply only to a Celery project, which only its import shows. The command then starts again, with the flags.
Anything that greenworker's own settings say overrides them.

This runs before monkey-patching, so it imports nothing that touches sockets or threads.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from greenworker.settings.early import WORKER_NAME_VARIABLE, is_given
from greenworker.settings.table import ROWS

APPLY_VARIABLE = "_GREENWORKER_CELERY_VARIABLES"  # set once the project is known to be Celery's
TRUE = ("1", "true", "t", "yes", "y", "on")  # in click

_SHARED = ("loglevel", "logfile", "pidfile", "uid", "gid", "umask", "scheduler")
# By command: the names of Celery's parameters. Each has the flag of the same name.
OPTIONS = {
    "worker": (
        *_SHARED,
        *("queues", "exclude_queues", "include", "hostname", "pool", "concurrency", "autoscale", "prefetch_multiplier"),
        *("time_limit", "soft_time_limit", "max_tasks_per_child", "max_memory_per_child", "heartbeat_interval"),
        *("schedule_filename", "statedb"),
    ),
    "beat": (*_SHARED, "schedule", "max_interval"),
}
SWITCHES = {
    "worker": ("detach", "purge", "beat", "task_events", "disable_prefetch", "without_gossip", "without_heartbeat"),
    "beat": ("detach",),
}
_ROW_BY_FLAG = {flag: row for row in ROWS for flag in (*row.flags, *dict(row.switches))}


def flags_from_variables(arguments: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the flag for each variable that applies to a command line, which begins with the command."""
    command, *given = arguments
    if environ.get(WORKER_NAME_VARIABLE):  # its section says what this worker is for
        return {}
    flags = {}
    for name in (*OPTIONS[command], *SWITCHES[command]):
        variable, flag = f"CELERY_{command}_{name}".upper(), f"--{name}".replace("_", "-")
        value = environ.get(variable, "")
        if not value or (flag in _ROW_BY_FLAG and is_given(_ROW_BY_FLAG[flag], given, environ)):
            continue
        if name in OPTIONS[command]:
            flags[variable] = f"{flag}={value}"
        elif value.strip().lower() in TRUE:
            flags[variable] = flag
    if WORKER_NAME_VARIABLE in environ:  # its supervisor has decided that
        flags.pop("CELERY_WORKER_DETACH", None)
    return flags


def with_celery_variables(arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return a command line with the flags from the variables, if they apply. Those that it has override them."""
    if APPLY_VARIABLE not in environ or not arguments or arguments[0] not in OPTIONS:
        return list(arguments)
    return [arguments[0], *flags_from_variables(arguments, environ).values(), *arguments[1:]]
