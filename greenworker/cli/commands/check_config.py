"""``greenworker check-config``: reports all mistakes in the INI files, the environment and the flags at once."""

from __future__ import annotations

import argparse

from greenworker.app.app import App
from greenworker.app.loader import add_folder
from greenworker.cli.celery_flags import add_celery_flags
from greenworker.cli.output import tell, warn_of_settings
from greenworker.cli.project import import_project, own_tasks, project_lines, project_steps
from greenworker.errors import EXIT_CONFIG, EXIT_OK, SettingsError
from greenworker.settings.command_line import add_arguments, settings_from
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask

SUMMARY = "Check INI files, environment and flags; name every mistake."

_DESCRIPTION = """\
Read the settings as a worker with the same flags, files and environment would, and name every mistake in them at once,
sorted, as FILE:LINE: what is wrong, what was expected. Nothing is connected to, and no secret is shown. The modules of
boot steps ([worker] steps, [consumer] steps) are imported, and nothing else.

With --import, the app is imported as well, and what its code sets counts, too. For a Celery project, each of its
settings is listed: what becomes of it here, or why it has no effect."""

_EPILOG = """\
exit codes: 0 no mistake, 78 mistakes

examples:
  greenworker check-config -C /etc/greenworker/shop.ini
  greenworker check-config -C base.ini -C shop.ini        shop.ini counts over base.ini
  GREENWORKER_WORKER_CONCURRENCY=50 greenworker check-config -C shop.ini
  greenworker check-config -A proj --import               proj is a Celery project
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add this command's flags, description and examples to its parser."""
    parser.description = _DESCRIPTION
    parser.epilog = _EPILOG
    parser.add_argument("--import", dest="imports", action="store_true", help="import the app of -A, too")
    add_arguments(parser, shown=())
    add_celery_flags(parser, shown=False)


def run(namespace: argparse.Namespace) -> int:
    """Print a summary of the settings and return 0, or print their mistakes on stderr and return 78."""
    try:
        settings = settings_from(namespace)
        app = import_project(settings, namespace) if namespace.imports else None
        if app is not None:
            settings = app.settings
        _check_steps(settings, app)
    except SettingsError as error:
        tell(f"{error}\n{_count(len(error.problems))}")
        return EXIT_CONFIG
    print(_outcome(settings))
    if app is not None:
        print("\n".join([f"  tasks    {own_tasks(app)}", *project_lines(app, settings)]))
    warn_of_settings("check-config", settings)
    return EXIT_OK


def _check_steps(settings: Settings, app: App | None) -> None:
    """Look at the boot steps that the settings name, and at those of ``app``. Raises SettingsError."""
    if settings.worker.steps or settings.consumer.steps or app is not None:
        from greenworker.worker.steps import check_steps  # here, since it imports the worker

        add_folder()
        check_steps(settings, app, {} if app is None else project_steps(app))


def _count(problems: int) -> str:
    return "1 mistake" if problems == 1 else f"{problems} mistakes"


def _outcome(settings: Settings) -> str:
    given = sum(origin.is_operators for origin in settings.origins.values())
    return "\n".join(
        (
            f"OK: {given} {'setting' if given == 1 else 'settings'} given, the others are defaults",
            f"  app      {settings.worker.app or 'none'}",
            f"  pool     {settings.worker.pool}, {settings.worker.concurrency} slots",
            f"  broker   {mask(settings.broker.url)}",
            f"  results  {mask(settings.results.url) or 'none'}",
            f"  queues   {', '.join(settings.worker.taken_queues)}",
        )
    )
