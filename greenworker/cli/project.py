"""The app that a command uses: the one that ``-A`` names, or one that only has the settings, to talk to running nodes.

If it is a Celery project, this also tells what becomes of its settings.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast

from greenworker.app.app import App
from greenworker.app.loader import load_app
from greenworker.cli.output import warn, warn_of_settings
from greenworker.errors import AppError, SettingsError
from greenworker.settings.command_line import BROKER_SETTINGS, config_files, settings_from
from greenworker.settings.ini import CONFIG_VARIABLE
from greenworker.settings.model import Settings

# The settings of commands that talk to running nodes
SHOWN = ("worker.app", "broker.accept", *BROKER_SETTINGS)


def load_project(name: str) -> App:
    """Load an App, or make the App that stands for a Celery app. Raises AppError."""
    return load_app(name, _serve)


def _serve(celery: Any, name: str) -> App:
    from greenworker.bridge.app import CeleryApp  # here, since it imports Celery

    return CeleryApp(celery, name)


def import_project(settings: Settings, namespace: argparse.Namespace) -> App:
    """The app of ``[worker] app``, for ``--import``, with the settings of a worker.

    Raises SettingsError if none is named, or the app's code has mistakes, and AppError.
    """
    if settings.worker.app is None:
        raise SettingsError(["--import: expected the name of an app, such as -A shop.tasks:app, got none"])
    app = load_project(settings.worker.app)
    app.use_settings(with_missed_file(settings, app, namespace))
    return app


def ini_of_project(app: App) -> tuple[Settings, Sequence[tuple[str, str]]]:
    """What an INI file can say of the app's settings (those with an origin), and remarks on the others."""
    if _celery(app) is None:
        return app.settings, ()
    from greenworker.bridge.config import ini  # as above

    return ini.for_ini(cast(Any, app))


def own_tasks(app: App) -> int:
    """How many tasks it has, without those that Celery brings along."""
    return sum(not name.startswith("celery.") for name in app.tasks)


def start_notes(app: App, settings: Settings) -> Iterable[str]:
    """What an operator should know at the start of a worker; nothing for an App of greenworker's own."""
    celery = _celery(app)
    if celery is None:
        return ()
    from greenworker.bridge.config import report as setting_report  # as above

    return setting_report.start_notes(settings, celery)


def project_lines(app: App, settings: Settings) -> Iterable[str]:
    """What becomes of each setting of a Celery project; nothing for an App of greenworker's own."""
    celery = _celery(app)
    if celery is None:
        return ()
    from greenworker.bridge.config import report as setting_report  # as above

    return setting_report.project_lines(settings, celery)


def project_steps(app: App) -> Mapping[str, Iterable[Any]]:
    """The boot steps of a Celery project, by the blueprint; nothing for an App of greenworker's own, which has its."""
    celery = _celery(app)
    if celery is None:
        return {}
    from greenworker.bridge import extensions  # as above

    return {name: extensions.project_steps(steps, lambda parent: parent) for name, steps in celery.steps.items()}


def _celery(app: App) -> Any:
    """The project's ``celery.Celery``, which only the App that stands for it has."""
    return getattr(app, "celery", None)


def missed_file(app: App, namespace: argparse.Namespace) -> str | None:
    """The INI file that the app's code names (``App(config=...)``), if whoever typed the command has named none."""
    if app.config_file is None or config_files(namespace) or os.environ.get(CONFIG_VARIABLE):
        return None
    return str(app.config_file.absolute())


def with_missed_file(settings: Settings, app: App, namespace: argparse.Namespace) -> Settings:
    """``settings`` as they are with the file that the app's code names. Raises SettingsError."""
    file = missed_file(app, namespace)
    return settings if file is None else settings_from(namespace, {**os.environ, CONFIG_VARIABLE: file})


def client_app(command: str, namespace: argparse.Namespace) -> App:
    """An App with the settings of ``greenworker COMMAND``.

    The user's app is imported only if no setting names the broker, because its code may do so. Raises SettingsError,
    and AppError if an app given by ``-A`` cannot be imported.
    """
    settings = settings_from(namespace)
    warn_of_settings(command, settings)
    app = App(f"greenworker {command}", set_as_current=False)
    if settings.worker.app is not None and settings.origin("broker", "url").is_default:
        try:
            app = load_project(settings.worker.app)
            settings = with_missed_file(settings, app, namespace)
        except AppError as exc:
            if settings.origin("worker", "app").kind == "override":
                raise
            warn(command, f"{exc}\nA broker that the app names is not known, so the embedded one is asked.")
    app.use_settings(settings)
    return app
