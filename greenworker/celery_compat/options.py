"""The command line as a project sees it: its own options (``app.user_options``), and those of Celery's worker."""

from __future__ import annotations

import logging
from types import SimpleNamespace
from typing import Any

import click
from celery import signals

from greenworker.errors import UsageError
from greenworker.settings.command_line import ExtraArguments, unknown_text
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

# The options of ``celery worker``. Each is None unless the user has given its setting, as in Celery.
_FROM_SETTINGS = {
    "autoscale": ("worker", "autoscale"),
    "beat": ("beat", "enabled"),
    "concurrency": ("worker", "concurrency"),
    "exclude_queues": ("worker", "exclude_queues"),
    "heartbeat_interval": ("cluster", "heartbeat_interval"),
    "include": ("worker", "include"),
    "logfile": ("log", "file"),
    "prefetch_multiplier": ("worker", "prefetch_multiplier"),
    "queues": ("worker", "queues"),
    "soft_time_limit": ("task", "soft_time_limit"),
    "statedb": ("worker", "statedb"),
    "task_events": ("events", "tasks"),
    "time_limit": ("task", "time_limit"),
}
_UNSET = (
    *("executable", "max_memory_per_child", "max_tasks_per_child", "no_color", "optimization", "pidfile", "pool"),
    *("pool_cls", "purge", "schedule_filename", "scheduler", "umask", "detach", "without_mingle"),
)


def parse_user_options(celery: Any, extra: ExtraArguments) -> dict[str, Any]:
    """Return the values of the project's options, and send user_preload_options. Raise UsageError for a mistake."""
    preload = list(celery.user_options.get("preload", ()))
    declared = [*celery.user_options.get(extra.command, ()), *preload]
    flags = [flag for option in declared for flag in (*option.opts, *option.secondary_opts)]
    prefix = f"CELERY_{extra.command.upper()}"
    for option in declared:
        for flag in set(option.opts).intersection(extra.known):
            logger.warning(
                "The project's option %s is also one of greenworker's, so the project does not receive it: set %s_%s",
                flag,
                prefix,
                option.name.upper(),
            )
    command = click.Command(extra.command, params=declared, add_help_option=False)
    try:
        context = command.make_context(
            extra.command,
            list(extra.words),
            ignore_unknown_options=True,  # click's own message would not know greenworker's flags
            allow_extra_args=True,
            auto_envvar_prefix=prefix,
            obj=SimpleNamespace(app=celery),
        )
    except click.ClickException as exc:
        raise UsageError(f"{exc.format_message()} (an option in the project's app.user_options)") from None
    if context.args:
        raise UsageError(unknown_text(context.args, (*extra.known, *flags)))
    if preload:
        values = {option.name: context.params.get(option.name) for option in preload}
        signals.user_preload_options.send(sender=command, app=celery, options=values)
    return context.params


def worker_options(settings: Settings) -> dict[str, Any]:
    """Return the options of Celery's worker, for celeryd_init and boot steps."""
    options: dict[str, Any] = dict.fromkeys((*_FROM_SETTINGS, *_UNSET))
    for name, (section, key) in _FROM_SETTINGS.items():
        if not settings.origin(section, key).is_default:
            value = getattr(getattr(settings, section), key)
            options[name] = list(value) if type(value) is tuple else value
    return options | {
        "loglevel": logging.getLevelNamesMapping()[settings.log.root_level],
        "without_gossip": not settings.cluster.gossip,
        "without_heartbeat": not settings.cluster.heartbeat_interval,
    }
