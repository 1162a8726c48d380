"""The directory for persistent state, and the default URLs that point into it."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from greenworker.errors import SettingsError
from greenworker.settings import urls
from greenworker.settings.credentials import with_password
from greenworker.settings.ini import SERVICE_DIRECTORY
from greenworker.settings.model import Settings

if sys.platform != "win32":
    import pwd

DIRECTORY_NAME = "greenworker"
SERVICES_STATE = Path("/var/lib/greenworker")  # the unit's StateDirectory=
BROKER_FILE_NAME = "broker.db"
RESULTS_FILE_NAME = "results.db"
NO_DIRECTORY = Path("/dev/null/greenworker")  # cannot be created, so code that needs the directory fails and reports it
STARTS_FILE = "starts.db"


def state_directory(settings: Settings, environ: Mapping[str, str] | None = None) -> Path:
    """Return the absolute path of the state directory, which may not exist yet.

    It is ``[worker] state_directory``, else the first entry of systemd's ``STATE_DIRECTORY``, else that of the service
    whose settings these are, else a directory in the user's data directory. A user without a home gets NO_DIRECTORY:
    the project may yet name a broker that needs none.
    """
    environ = os.environ if environ is None else environ
    given = settings.worker.state_directory or environ.get("STATE_DIRECTORY", "").split(":")[0]
    if given:
        return Path(given).absolute()
    for file in map(Path, settings.files):
        of_service = SERVICES_STATE / file.stem
        if str(file.parent) == os.path.realpath(SERVICE_DIRECTORY) and os.path.isdir(of_service):  # noqa: PTH112
            return of_service
    data_home = environ.get("XDG_DATA_HOME", "")
    if Path(data_home).is_absolute():  # the XDG specification says to ignore relative ones
        return Path(data_home) / DIRECTORY_NAME
    home = _home(environ)
    if home is None:
        return NO_DIRECTORY
    return home / ".local" / "share" / DIRECTORY_NAME


def check_broker_directory(settings: Settings) -> None:
    """Raise SettingsError if the final ``settings`` use the embedded broker, and there is no directory for it."""
    if settings.broker.url == (urls.sqlite_url(NO_DIRECTORY / BROKER_FILE_NAME),):
        problem = "no state directory: this user has no home; set [worker] state_directory, STATE_DIRECTORY or HOME"
        raise SettingsError([problem])


def has_shared_broker(settings: Settings) -> bool:
    """Return whether the broker is the default embedded one, which all of this user's unconfigured projects share.

    An explicit state directory belongs to one project, for example a service whose releases live at different paths.
    """
    if settings.worker.state_directory is not None or not urls.is_embedded(settings.broker.url):
        return False
    return settings.broker.url == (urls.sqlite_url(state_directory(settings) / BROKER_FILE_NAME),)


def with_urls(settings: Settings, environ: Mapping[str, str]) -> Settings:
    """Return ``settings`` with the default broker and results URLs filled in.

    The results URL becomes None if it is ``none``, or if it is unset and the broker is not a SQL database.
    """
    settings = with_password(settings, environ)
    brokers = settings.broker.url or (urls.sqlite_url(state_directory(settings, environ) / BROKER_FILE_NAME),)
    results = settings.results.url
    if results is None and urls.is_embedded(brokers):
        results = urls.sqlite_url(urls.database_path(brokers[0]).parent / RESULTS_FILE_NAME)
    elif results is None and urls.is_postgresql(brokers[0]):
        results = brokers[0]
    return replace(
        settings,
        broker=replace(settings.broker, url=brokers),
        results=replace(settings.results, url=None if results == urls.NO_RESULTS else results),
    )


def for_current_user(settings: Settings) -> Settings:
    """Return ``settings`` with the default URLs of the user that this process has switched to since it read them."""
    if not settings.origin("broker", "url").is_default:
        return settings
    directory = state_directory(settings)
    broker = replace(settings.broker, url=(urls.sqlite_url(directory / BROKER_FILE_NAME),))
    results = settings.results
    if settings.origin("results", "url").is_default:
        results = replace(results, url=urls.sqlite_url(directory / RESULTS_FILE_NAME))
    return replace(settings, broker=broker, results=results)


def _home(environ: Mapping[str, str]) -> Path | None:
    if sys.platform == "win32":
        profile = environ.get("USERPROFILE")
        return Path(profile) if profile else None
    home = Path(environ.get("HOME", ""))
    # ``--uid`` and supervisord's ``user=`` leave root's HOME in the environment.
    is_forbidden = os.access(home, os.F_OK) and not os.access(home, os.X_OK)
    if home.is_absolute() and not is_forbidden:
        return home
    try:
        return Path(pwd.getpwuid(os.getuid()).pw_dir)
    except KeyError:
        return None
