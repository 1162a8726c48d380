"""Enqueues the project's tasks."""

import importlib
import os
from collections.abc import Iterable
from typing import Any

import django


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = f"{__package__}.settings"
    django.setup()
    definition = getattr(importlib.import_module(f"{__package__}.tasks"), task)
    for arguments in calls:
        definition.enqueue(*arguments)
