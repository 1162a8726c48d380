"""Keeps Django's default logging from repeating the lines of a worker. What ``LOGGING`` names is left alone."""

import logging

from django.conf import settings

from greenworker.django import api
from greenworker.service.logs import LogHandler


def avoid_repeated_lines() -> None:
    """Leave the console, and the outcomes of tasks, to the worker's log. ``ADMINS`` still get their mail."""
    configured = settings.LOGGING.get("loggers", {}) if isinstance(settings.LOGGING, dict) else {}
    has_worker_log = any(isinstance(handler, LogHandler) for handler in logging.root.handlers)
    if not has_worker_log or settings.LOGGING_CONFIG != "logging.config.dictConfig" or "django" in configured:
        return
    django = logging.getLogger("django")
    django.handlers = [handler for handler in django.handlers if handler.name != "console"]
    if api.PACKAGE not in configured:
        tasks = logging.getLogger(api.PACKAGE)
        inherited = django.handlers if tasks.parent is django else []
        tasks.handlers += [logging.NullHandler(), *inherited]
        tasks.propagate = False
