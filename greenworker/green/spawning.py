"""Sets up Django in the new interpreters that multiprocessing and joblib start for a task.

They import the module of the function that they are to run, which in a Django project usually imports models.
"""

from __future__ import annotations

import os
import sys
import warnings
from typing import Any


def set_up_django_when_spawned() -> None:
    """Apply this to the processes that the current one starts."""
    from multiprocessing.process import current_process

    # Each Process gets a copy of this dictionary, which is unpickled after sys.path is set and before its target.
    getattr(current_process(), "_config", {})["greenworker_django"] = _DjangoSetup()


class _DjangoSetup:
    def __reduce__(self) -> tuple[Any, ...]:
        registry = sys.modules.get("django.apps")
        is_set_up = registry is not None and registry.apps.ready and "DJANGO_SETTINGS_MODULE" in os.environ
        return _set_up if is_set_up else _DjangoSetup, ()


def _set_up() -> _DjangoSetup:
    try:
        import django

        django.setup()
    except Exception as exc:  # the target may not need Django, and a pool would replace a failed process forever
        warnings.warn(f"django.setup() failed in this new process, so it cannot use models: {exc!r}", stacklevel=1)
    return _DjangoSetup()
