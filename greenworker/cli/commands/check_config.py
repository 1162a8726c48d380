"""``greenworker check-config``: reports all errors in the INI files, the environment and the flags at once."""

from __future__ import annotations

import argparse
import os
from dataclasses import replace

from greenworker.app.app import App
from greenworker.app.loader import add_cwd_to_path
from greenworker.base.catalog import guard
from greenworker.base.resources import cpu_count
from greenworker.cli.celery_flags import add_celery_flags
from greenworker.cli.celery_variables import flags_from_variables
from greenworker.cli.concurrency_check import check_auto_concurrency
from greenworker.cli.django_project import uses_django_tasks
from greenworker.cli.inherited import inherited_values
from greenworker.cli.output import print_stderr, warn
from greenworker.cli.pool_choice import NATIVE_POOL
from greenworker.cli.program_name import load_as_celery
from greenworker.cli.project import (
    default_queue_warnings,
    find_app_name,
    import_project,
    project_lines,
    project_settings,
    project_steps,
)
from greenworker.cli.section_warnings import section_warnings
from greenworker.cli.version_check import check_integrations, check_private_names
from greenworker.errors import EXIT_CONFIG, EXIT_OK, SettingsError
from greenworker.execution.isolation.children.plan import plan_children
from greenworker.integrations.socketio import socketio_warnings
from greenworker.settings.baseline import has_default_concurrency, has_fixed_concurrency
from greenworker.settings.command_line import add_arguments, config_files, settings_from, settings_warnings
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask

SUMMARY = "Validate the settings and report every error."

DESCRIPTION = """\
Load the settings as a worker would with the same flags, files and environment, and report all errors at once, sorted by
FILE:LINE. This opens no connections and prints no secrets. The only modules it imports are those of boot steps and
middleware ([worker] steps, [consumer] steps, [worker] middleware), and a project that uses Django's tasks.

With --import, it also imports the app and checks the settings in its code. It warns of a [task PATTERN] or
[limit PATTERN] section that matches no task, or that hides another section's keys, and of an unknown task in
[beat NAME]. For a Celery project, it lists each setting and what it maps to, or why it has no effect."""

EPILOG = """\
exit codes: 0 valid settings, even with warnings; 78 invalid settings

examples:
  greenworker check-config -C /etc/greenworker/shop.ini
  greenworker check-config -C base.ini -C shop.ini        shop.ini overrides base.ini
  GREENWORKER_WORKER_CONCURRENCY=50 greenworker check-config -C shop.ini
  greenworker check-config -A proj --import               proj is a Celery project
"""


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--import", dest="imports", action="store_true", help="also import the app (-A)")
    add_arguments(parser, shown=())
    add_celery_flags(parser, shown=False)


def run(namespace: argparse.Namespace) -> int:
    """Print a summary of the settings and return 0, or print the errors on stderr and return 78."""
    try:
        app = _import_as_worker(namespace) if namespace.imports else None
        settings = project_settings("check-config", namespace) if app is None else app.settings
        _check_steps(settings, app)
        for worker_settings in settings.by_worker.values() or [settings]:
            check_auto_concurrency(worker_settings, app)
        if app is not None:
            settings = _with_own_pool(app)
    except SettingsError as error:
        print_stderr(f"{error}\n{_count(len(error.problems))}")
        return EXIT_CONFIG
    warnings = [*settings.warnings, *settings_warnings(settings)]
    if app is not None:
        for worker_settings in settings.by_worker.values() or [settings]:
            check_private_names(worker_settings)
            check_integrations(worker_settings)
        warnings += [*default_queue_warnings(app), *section_warnings(app), *socketio_warnings()]
    print(_summary(settings, len(warnings) + len(guard.logged_warnings)))
    if app is not None:
        inherited = [f"  inherits {line}" for line in inherited_values(app)]
        print("\n".join([f"  tasks    {app.tasks.own_count()}", *inherited, *project_lines(app, settings)]))
    elif settings.covered_queues:
        print("The sections replace the app's default queues. Add --import to check that none is left out.")
    elif settings.origin("broker", "url").is_default and (name := settings.worker.app) and not uses_django_tasks(name):
        print("The app's code may name another broker or INI file. Add --import to check those.")
    for warning in warnings:
        warn("check-config", str(warning))
    return EXIT_OK


def _import_as_worker(namespace: argparse.Namespace) -> App:
    """Import the app. Like a worker, give a Celery project the flags that variables such as CELERY_WORKER_POOL set."""
    settings = settings_from(namespace)
    app = load_as_celery(settings, lambda: import_project(settings, namespace))
    if app.settings.celery_pool is None:
        return app
    files = [word for file in config_files(namespace) for word in ("-C", file)]
    flags = flags_from_variables(["worker", *files], os.environ)
    if not flags:
        return app
    parser = argparse.ArgumentParser()
    configure(parser)
    from_variables, _ = parser.parse_known_args(list(flags.values()))
    with_variables = argparse.Namespace(**(vars(from_variables) | vars(namespace)))
    return import_project(settings_from(with_variables), with_variables)


def _check_steps(settings: Settings, app: App | None) -> None:
    """Validate the boot steps and middleware of the settings and of ``app``. Raise SettingsError if any is invalid."""
    if settings.worker.steps or settings.consumer.steps or settings.worker.middleware or app is not None:
        from greenworker.worker.steps import check_steps  # imported lazily: it imports the worker

        add_cwd_to_path()
        check_steps(settings, app, {} if app is None else project_steps(app))


def _with_own_pool(app: App) -> Settings:
    """Return the settings with the worker's own pool and slots."""
    from greenworker.execution.isolation.modes import Modes  # imported lazily: only an import needs it

    settings = app.settings
    modes = Modes(app)
    if modes.has_green_tasks or settings.by_worker:
        return settings
    worker = settings.worker
    if settings.origin("worker", "pool").is_default:
        worker = replace(worker, pool=NATIVE_POOL)
    if not has_fixed_concurrency(settings) or has_default_concurrency(settings):
        whole = replace(settings, worker=replace(worker, processes=None))  # this command shows totals
        worker = replace(worker, concurrency=plan_children(whole, cores=cpu_count(), is_default_green=False).most)
    return replace(settings, worker=worker)


def _count(problems: int) -> str:
    return "1 error" if problems == 1 else f"{problems} errors"


def _pool_line(settings: Settings) -> str:
    return f"  pool     {settings.worker.pool}, {settings.worker.concurrency} slots"


def _worker_line(settings: Settings) -> str:
    worker = settings.worker
    is_default = settings.origin("worker", "concurrency").is_default
    slots = "the default concurrency" if is_default else f"{worker.concurrency} slots"
    return f"  worker   {settings.worker_name}: {worker.pool}, {slots}, for {', '.join(worker.consumed_queues)}"


def _summary(settings: Settings, warnings: int) -> str:
    verdict = f"Valid, but with {warnings} warning(s)" if warnings else "OK"
    given = sum(origin.is_set_by_operator for origin in settings.origins.values())
    return "\n".join(
        (
            f"{verdict}: {given} {'setting' if given == 1 else 'settings'} given, the rest are defaults",
            f"  app      {find_app_name(settings) or 'none'}",
            *(map(_worker_line, settings.by_worker.values()) if settings.by_worker else [_pool_line(settings)]),
            f"  broker   {mask(settings.broker.url)}",
            f"  results  {mask(settings.results.url) or 'none'}",
            f"  queues   {', '.join(settings.worker.consumed_queues)}",
        )
    )
