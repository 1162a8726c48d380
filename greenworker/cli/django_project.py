"""Finds and loads a Django project that uses Django's own tasks, and so has settings in place of an app."""

from __future__ import annotations

import importlib
import os
import re
from pathlib import Path
from types import ModuleType

from greenworker.app.app import DJANGO_SETTINGS, App
from greenworker.app.loader import add_cwd_to_path, loading
from greenworker.errors import AppError

_IN_MANAGE_PY = re.compile(rf"""^[^#\n]*setdefault\(\s*["']{DJANGO_SETTINGS}["'],\s*["']([\w.]+)["']""", re.MULTILINE)


def settings_module() -> str | None:
    """Return the name of Django's settings as ``./manage.py`` would choose it, or None outside a Django project."""
    if name := os.environ.get(DJANGO_SETTINGS):
        return name
    try:
        found = _IN_MANAGE_PY.search(Path("manage.py").read_text("utf-8", "replace"))
    except OSError:  # no Django project
        return None
    return found[1] if found else None


def uses_django_tasks(name: str | None) -> bool:
    """Return whether the app ``name`` is a settings module with ``TASKS``. Other apps are not imported to find out."""
    if name is None or ":" in name or (name != settings_module() and "settings" not in name.split(".")):
        return False
    add_cwd_to_path()
    try:
        return hasattr(importlib.import_module(name), "TASKS")
    except (Exception, SystemExit):  # loading the project reports it, with its location
        return True


def django_app(settings: ModuleType, name: str) -> App:
    """Set Django up with ``settings``, and return the App of its tasks. Raises AppError."""
    if hasattr(settings, "TASKS"):
        os.environ[DJANGO_SETTINGS] = settings.__name__
        with loading("the Django project", name):
            if not importlib.import_module("django.apps").apps.ready:  # it is in a project's tests
                importlib.import_module("django").setup()
            from greenworker.django import api, backend, logs  # imported lazily: it imports Django

            for alias in backend.our_aliases():
                app: App = api.task_backends[alias].app
                logs.avoid_repeated_lines()
                return app
    raise AppError(
        f'Django\'s settings {name}: expected TASKS = {{"default": {{"BACKEND": "greenworker.django.Backend"}}}}, '
        "found no such backend. Add it, or name a Celery app or an App with -A"
    )
