"""Applies ``[task] mask_arguments`` to the text that the history and the dashboard show."""

from __future__ import annotations

import functools
from typing import Any

from greenworker.app.client import Client
from greenworker.base.introspection import signature_of
from greenworker.protocol.redaction import mask_secrets


def mask_arguments(app: Client, name: str, text: str) -> str:
    """Return the ``text`` of the arguments of task ``name`` without their secrets."""
    if not text or not app.settings.task.mask_arguments:
        return text
    task = app.tasks.find(name)
    return mask_secrets(text, () if task is None else _positional_names(task))


@functools.lru_cache(maxsize=1024)
def _positional_names(task: Any) -> list[str]:
    try:
        parameters = signature_of(task.declared_function).parameters.values()
    except (TypeError, ValueError):  # a built-in function may have no signature
        return []
    return [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
