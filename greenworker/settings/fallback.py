"""Notices that the embedded broker is used only because the real one's settings were not passed to this process."""

from __future__ import annotations

import configparser
import itertools
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from greenworker.settings.ini import CONFIG_VARIABLE
from greenworker.settings.model import Settings
from greenworker.settings.secrets import mask_url
from greenworker.settings.state import BROKER_FILE_NAME, has_shared_broker
from greenworker.settings.urls import sqlite_url

CELERY_NAMES = ("CELERY_BROKER_URL", "BROKER_URL")  # in the environment and in Django's settings
FOLDERS = (".", "/etc/greenworker")  # where the INI file usually is
MAX_FILES = 20


def fallback_warning(settings: Settings) -> str | None:
    """Return a warning if ``settings`` use the embedded broker by default, although another broker is named nearby."""
    if not (settings.origin("broker", "url").is_default and has_shared_broker(settings)):
        return None
    for place, url, fix in _named_brokers(settings):
        if isinstance(url, str) and url.strip() and url != settings.broker.url[0]:
            return (
                f"No broker is set, so the embedded broker {settings.broker.url[0]} is used, but {place} names "
                f"{mask_url(url.split()[0])}. To use that one, {fix}"
            )
    return None


def _named_brokers(settings: Settings) -> Iterator[tuple[str, object, str]]:
    """Yield places that may name a broker, each with its value and how to use that."""
    django = getattr(sys.modules.get("django.conf"), "settings", None)
    for name in CELERY_NAMES:
        yield f"the environment variable {name}", os.environ.get(name), "set GREENWORKER_BROKER_URL to it"
        if django is not None and django.configured:
            yield f"Django's setting {name}", getattr(django, name, None), "pass it as App(broker=...)"
    if any(origin.kind == "file" for origin in settings.origins.values()):
        return  # a file was chosen
    for path in itertools.islice((path for folder in FOLDERS for path in Path(folder).glob("*.ini")), MAX_FILES):
        parser = configparser.ConfigParser(interpolation=None, strict=False)
        try:
            if path.is_file():
                parser.read(path, "utf-8")
        except (configparser.Error, ValueError, OSError):
            continue  # another program's file
        yield str(path), _broker_in(parser), f"set {CONFIG_VARIABLE}={path} or pass -C {path}"


def _broker_in(parser: configparser.ConfigParser) -> str | None:
    """Return the broker that a file names, or the embedded one of a service that runs this very project."""
    directory = parser.get("worker", "directory", fallback=None)
    state = parser.get("worker", "state_directory", fallback=None)
    embedded = None
    if directory and state and os.path.realpath(directory) in map(os.path.realpath, (".", *sys.path)):
        embedded = sqlite_url(Path(state, BROKER_FILE_NAME))
    return parser.get("broker", "url", fallback=embedded)
