"""Django's task API: ``django.tasks``, or the backport ``django_tasks`` before Django 6 or if in INSTALLED_APPS."""

from __future__ import annotations

from importlib import import_module

import django
from django.conf import settings

_USES_BACKPORT = django.VERSION < (6,) or (settings.configured and "django_tasks" in settings.INSTALLED_APPS)
PACKAGE = "django_tasks" if _USES_BACKPORT else "django.tasks"

task_backends = import_module(PACKAGE).task_backends
base = import_module(f"{PACKAGE}.base")
exceptions = import_module(f"{PACKAGE}.exceptions")
signals = import_module(f"{PACKAGE}.signals")
BaseTaskBackend = import_module(f"{PACKAGE}.backends.base").BaseTaskBackend
normalize_json = import_module("django_tasks.utils" if _USES_BACKPORT else "django.utils.json").normalize_json
