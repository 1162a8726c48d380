"""The settings and the client of the project in native_django, with the backend of django-tasks-db."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any
from urllib.parse import urlsplit

from benchmarks.work import BROKER

_URL = urlsplit(BROKER)
SECRET_KEY = "only for benchmarks"
INSTALLED_APPS = ["django_tasks_db", "benchmarks.apps.native_django"]
USE_TZ = True
TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _URL.path[1:],
        "USER": _URL.username,
        "HOST": _URL.hostname,
        "PORT": _URL.port,
        "CONN_MAX_AGE": None,
    }
}


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    import django
    from django.core.management import call_command

    os.environ["DJANGO_SETTINGS_MODULE"] = __name__
    django.setup()
    call_command("migrate", verbosity=0)
    from benchmarks.apps.native_django import tasks

    for arguments in calls:
        getattr(tasks, task).enqueue(*arguments)
