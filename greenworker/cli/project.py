"""Loads the app for a command: the one named by ``-A``, or a bare App with only the settings, to talk to running nodes.

For a Celery project, this also reports how its settings are mapped.
"""

from __future__ import annotations

import argparse
import functools
import importlib
import logging
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from greenworker.app.app import App
from greenworker.app.loader import is_django_settings, load_app
from greenworker.app.send.routes import configured_route
from greenworker.base.platforms import IS_LINUX
from greenworker.cli.celery_variables import APPLY_VARIABLE, flags_from_variables
from greenworker.cli.django_project import django_app, settings_module, uses_django_tasks
from greenworker.cli.output import warn, warn_about_settings
from greenworker.cli.pool_choice import expects_celery
from greenworker.errors import AppError, AppImportError, SettingsError
from greenworker.service.logs import log_info_from
from greenworker.settings.command_line import BROKER_SETTINGS, ExtraArguments, config_files, settings_from
from greenworker.settings.ini import CONFIG_VARIABLE
from greenworker.settings.model import Settings, SettingsWarning
from greenworker.settings.overridden import dropped_queues
from greenworker.settings.worker import WorkerSettings

if TYPE_CHECKING:
    from greenworker.execution.isolation.modes import Declared

logger = logging.getLogger(__name__)

DJANGO_QUEUE = "default"
OLDEST_DJANGO = (4, 1)  # added connections.all(initialized_only=True)
# The settings listed in the help of commands that talk to running nodes
SHOWN = ("worker.app", "broker.accept", *BROKER_SETTINGS)
SHOWN_WITH_QUEUES = ("worker.app", "worker.queues", "worker.exclude_queues", *BROKER_SETTINGS)


def find_app_name(settings: Settings) -> str | None:
    """Return ``[worker] app``, or else the settings module if this is a Django project, or Celery's variable."""
    if settings.worker.app:
        return settings.worker.app
    celery_app, django_settings = os.environ.get("CELERY_APP"), settings_module()
    return celery_app if celery_app and not uses_django_tasks(django_settings) else django_settings


def app_name(settings: Settings) -> str:
    """Like ``find_app_name``, but raise SettingsError instead of returning None."""
    name = find_app_name(settings) or os.environ.get("APP")  # which Celery's command also reads
    if not name:
        raise SettingsError(["[worker] app: expected module:attribute such as shop.tasks:app (-A), got nothing"])
    return name


def load_project(name: str, extra: ExtraArguments | None = None) -> App:
    """Load an App, or build one for Celery or Django. Raise AppError on failure, UsageError if it refuses ``extra``."""
    app = load_app(name, functools.partial(_adopt, extra=extra))
    if extra is not None and _celery(app) is None:
        extra.refuse()
    _check_django()
    return app


def import_included(settings: Settings) -> None:
    """Import the modules in ``[worker] include``. Raise AppImportError on failure."""
    for module in settings.worker.include:
        try:
            importlib.import_module(module)
        except (Exception, SystemExit) as exc:  # user code can raise anything
            problem = f"[worker] include: importing {module} failed: {type(exc).__name__}: {exc}"
            raise AppImportError(problem) from exc


def _check_django() -> None:
    """Raise AppError if the project uses a Django whose connections the worker cannot release after a task."""
    django = sys.modules.get("django")
    if django is not None and django.VERSION < OLDEST_DJANGO:
        from greenworker.integrations.django.release import uses_django  # imported lazily: only a worker needs the rest

        if uses_django():
            oldest = ".".join(map(str, OLDEST_DJANGO))
            raise AppError(f"expected Django {oldest} or later, got {django.__version__}: upgrade Django")


def _adopt(found: Any, name: str, extra: ExtraArguments | None) -> App:
    return django_app(found, name) if is_django_settings(found) else _wrap_celery(found, name, extra)


def _wrap_celery(celery: Any, name: str, extra: ExtraArguments | None) -> App:
    if not IS_LINUX:
        raise AppError(f"reading the Celery project {name} needs Linux: on this system, use 'celery -A {name} call'")
    from greenworker.celery_compat.versions import importing_celery_compat  # imported lazily: it imports Celery

    with importing_celery_compat():
        from greenworker.celery_compat.app import CeleryApp
        from greenworker.celery_compat.options import parse_user_options

    # First, because the project may configure itself from its options.
    options = {} if extra is None else parse_user_options(celery, extra)
    app = CeleryApp(celery, name)
    app.user_options = options
    return app


def import_project(settings: Settings, namespace: argparse.Namespace) -> App:
    """Import the app in ``[worker] app`` for ``--import``, and give it a worker's settings.

    Raise SettingsError if no app is named or its code sets invalid values, and AppError if it cannot be loaded.
    """
    name = find_app_name(settings)
    if name is None:
        raise SettingsError(["--import: expected the name of an app, such as -A shop.tasks:app, got none"])
    app = load_project(name)
    settings = with_app_config_file(settings, app, namespace)
    import_included(settings)
    app.use_settings(settings)
    return app


def project_settings(command: str, namespace: argparse.Namespace) -> Settings:
    """Return the settings without ``--import``. They include Django's ``TASKS``. Raises SettingsError."""
    settings = settings_from(namespace)
    if uses_django_tasks(find_app_name(settings)):
        try:
            return import_project(settings, namespace).settings
        except AppError as exc:  # the worker may have an environment in which it loads
            _refuse_invalid_tasks(exc)
            warn(command, f"{exc}\nWhat Django's settings add is therefore left out.")
    return settings


def _refuse_invalid_tasks(error: AppError) -> None:
    """Raise SettingsError if the backend has refused Django's ``TASKS``, with which no worker starts either."""
    if str(error.__cause__).startswith(("TASKS:", "TASKS[")):
        raise SettingsError([str(error.__cause__)]) from error


def project_as_ini(app: App) -> tuple[Settings, Sequence[tuple[str, str]]]:
    """Return the app's settings that an INI file can express (those with an origin), and remarks on the others."""
    if _celery(app) is None:
        return app.settings, ()
    from greenworker.celery_compat.config import ini  # imports Celery

    return ini.for_ini(cast(Any, app))


def needs_celery_variables(app: App, command: str) -> bool:
    """Return whether ``command`` has to start again, with APPLY_VARIABLE, and log why. See ``celery_variables``."""
    if _celery(app) is None or APPLY_VARIABLE in os.environ:
        return False
    variables = flags_from_variables([command, *sys.argv[1:]], os.environ)
    if variables:
        logger.info("Importing the project again, with the flags that these variables set: %s", ", ".join(variables))
    return bool(variables)


def declared_before_signals(app: App, settings: Settings) -> Declared | None:
    """Return where a Celery project's tasks are declared to run. A native App sends no signals that early."""
    celery = _celery(app)
    if celery is None:
        return None
    from greenworker.celery_compat.declared import declared_by  # imports Celery

    return declared_by(celery, settings)


def log_own_info(app: App) -> None:
    """Have an App's worker or beat log its own INFO lines, and those of the project. A Celery project has Celery's."""
    if _celery(app) is None:
        tasks = (task for task in app.tasks.values() if not task.runs_one_at_a_time)  # which are those of libraries
        functions = (getattr(task.declared_function, "func", task.declared_function) for task in tasks)  # a partial's
        packages = {str(function.__module__).partition(".")[0] for function in functions}
        log_info_from(app.settings.log, {"greenworker", *packages})


def start_notes(app: App, settings: Settings) -> Iterable[str]:
    """Return the startup warnings for a Celery project. A native App has none."""
    celery = _celery(app)
    if celery is None:
        return ()
    from greenworker.celery_compat import pool_signals, time_limits  # these import Celery
    from greenworker.celery_compat.config import report

    return (
        *report.startup_notes(settings, celery),
        *pool_signals.describe_withheld(app),
        *time_limits.describe_ignored(app),
    )


def default_queue_warnings(app: App) -> Iterable[SettingsWarning]:
    """Return a warning if nobody consumes a default queue, as when the sections [worker NAME] leave it out."""
    if not app.settings.covered_queues:
        return _unconsumed_default_queue(app)
    if _celery(app) is None:
        queues = [name for name in app.known_queues() if name in WorkerSettings().queues and app.router is None]
    else:
        from greenworker.celery_compat.config.queues import default_queues  # imports Celery

        queues = default_queues(_celery(app))
    return dropped_queues(queues, app.settings.covered_queues, "the app's default queues")


def _unconsumed_default_queue(app: App) -> Iterator[SettingsWarning]:
    """In the own App, ``default_queue`` only says where tasks are sent."""
    settings = app.settings
    has_chosen_queues = settings.workers or not settings.origin("worker", "queues").is_default
    if has_chosen_queues or _celery(app) is not None:
        return
    queue = default_queue_in_use(app)
    if queue is not None and queue not in settings.worker.queues:
        yield SettingsWarning(
            f"Tasks are sent to {queue} ([task] default_queue), but this worker consumes only "
            f"{', '.join(settings.worker.queues)}",
            f"set [worker] queues = {queue}. If another service does that work, list this one's queues there",
        )


def default_queue_in_use(app: App) -> str | None:
    """Return the queue of the tasks that name none, or None if there are no such tasks or a router decides."""
    celery = _celery(app)
    if celery is not None:
        from greenworker.celery_compat.config.queues import default_queue_if_used  # imports Celery

        return default_queue_if_used(celery)
    is_django = hasattr(app, "joined_database")
    if app.router is not None and not is_django:
        return None
    default = DJANGO_QUEUE if is_django else app.settings.task.default_queue
    for task in app.tasks.values():
        queue = configured_route(app.settings.routes, task.name).get("queue") or task.queue or default
        if queue == default and not task.name.startswith("celery."):
            return default
    return None


def project_lines(app: App, settings: Settings) -> Iterable[str]:
    """Return lines that explain how each setting of a Celery project is mapped. A native App has none."""
    celery = _celery(app)
    if celery is None:
        return ()
    from greenworker.celery_compat.config import report  # imports Celery

    return report.project_lines(settings, celery)


def project_steps(app: App) -> Mapping[str, Iterable[Any]]:
    """Return a Celery project's boot steps by blueprint. A native App declares its steps in the settings."""
    celery = _celery(app)
    if celery is None:
        return {}
    from greenworker.celery_compat import extensions  # imports Celery

    return {name: extensions.project_steps(steps, lambda parent: parent) for name, steps in celery.steps.items()}


def chord_progress(app: App, group: str) -> tuple[int, int] | None:
    """Return the missing and total parts of a Celery project's chord, if its backend tells."""
    if _celery(app) is None:
        return None
    from greenworker.celery_compat.results.chord_progress import chord_progress as read_progress

    return read_progress(_celery(app), group)


def _celery(app: App) -> Any:
    """Return the ``celery.Celery`` that ``app`` wraps, or None for a native App."""
    return getattr(app, "celery", None)


def app_config_file(app: App, namespace: argparse.Namespace) -> str | None:
    """Return the INI file that the app's code names (``App(config=...)``), unless the user specified one."""
    if app.config_file is None or config_files(namespace) or os.environ.get(CONFIG_VARIABLE):
        return None
    return str(app.config_file.absolute())


def with_app_config_file(settings: Settings, app: App, namespace: argparse.Namespace) -> Settings:
    """Return ``settings``, reloaded with the app's own INI file if that applies. Raise SettingsError if invalid.

    For Django's tasks, also import ``[worker] include``, because those modules state their own queues and schedules.
    """
    if (file := app_config_file(app, namespace)) is not None:
        settings = settings_from(namespace, {**os.environ, CONFIG_VARIABLE: file})
    if uses_django_tasks(find_app_name(settings)):
        import_included(settings)
    return settings


def client_app(command: str, namespace: argparse.Namespace, *, always_import: bool = False) -> App:
    """Return an App with the settings of ``greenworker COMMAND``.

    The user's app is imported if its code may say how to reach the workers, or with ``always_import``. Raise
    SettingsError for invalid settings, and AppError if an app given with ``-A`` cannot be imported.
    """
    settings = settings_from(namespace)
    warn_about_settings(command, settings)
    app = App(f"greenworker {command}", set_as_current=False)
    needs_broker = settings.origin("broker", "url").is_default
    name = find_app_name(settings)
    if name is not None and (always_import or _needs_import(settings, name)):
        try:
            app = load_project(name)
            settings = with_app_config_file(settings, app, namespace)
        except AppError as exc:
            if settings.origin("worker", "app").kind == "override":
                raise
            if needs_broker:
                _refuse_invalid_tasks(exc)
            warn(command, f"{exc}\nCannot determine the app's {_describe_unknown(settings, name)}.")
    app.use_settings(settings)
    return app


def _needs_import(settings: Settings, name: str) -> bool:
    """Return whether the settings leave it to the app ``name`` where its workers listen."""
    needs_broker = settings.origin("broker", "url").is_default
    return needs_broker or uses_django_tasks(name) or _needs_exchanges(settings, name)


def _needs_exchanges(settings: Settings, name: str) -> bool:
    """Return whether ``name`` may have exchanges of its own. The default ones could reach another project's workers."""
    origins = settings.origin("cluster", "control_exchange"), settings.origin("events", "exchange")
    is_unset = any(origin.is_default for origin in origins)
    return is_unset and name != settings_module() and expects_celery(name)


def _describe_unknown(settings: Settings, name: str) -> str:
    if settings.origin("broker", "url").is_default:
        return "broker, so the embedded broker is used"
    if _needs_exchanges(settings, name):
        return (
            "queues, result backend and exchanges. If it sets control_exchange or event_exchange, this command reaches "
            "the wrong workers: set [cluster] control_exchange and [events] exchange"
        )
    return "queues and result backend"


def use_project_zone(command: str, namespace: argparse.Namespace) -> App | None:
    """Import and return the project if ``client_app`` has not, because Django sets the zone in which commands print."""
    settings = settings_from(namespace)
    name = find_app_name(settings)
    if name is not None and not _needs_import(settings, name):
        try:
            project = load_project(name)
            project.use_settings(settings)  # which registers a Celery project's tasks
            return project
        except (AppError, SettingsError) as exc:
            warn(command, f"{exc}\nTimes may be in the host's zone instead of the project's.")
    return None
