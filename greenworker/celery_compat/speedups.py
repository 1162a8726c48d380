"""Faster replacements for Celery's lookups of settings, which take a third of sending a task, and its Django fixup.

Invariant: a shortcut only handles the common case and falls back to Celery's code for everything else. No values are
cached, so a project can change its settings at any time.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import Any
from weakref import ReferenceType

from celery import signals
from celery.app.utils import Settings

from greenworker.integrations.django.release import uses_django

MAX_CACHED_NAMES = 1_000  # setting names whose spellings are cached


def speed_up_settings(celery: Any) -> None:
    """Speed up the lookups of the project's settings, unless it has customized their class."""
    conf = celery.conf.finalize()
    if type(conf) is Settings and conf.key_t is None:
        object.__setattr__(conf, "__class__", QuickSettings)  # its own __setattr__ would store this as a setting


def bypass_django_fixup() -> None:
    """Disconnect the per-task receivers of Celery's Django fixup, which cost a fifth of an empty task.

    They close connections and caches. ``execution/middleware/release`` does the same, and only after tasks that have
    opened one.
    """
    fixups: Any = sys.modules.get("celery.fixups.django")
    if fixups is None or not uses_django():
        return
    for signal in (signals.task_prerun, signals.task_postrun):
        for _, receiver in list(signal.receivers):
            method = receiver() if isinstance(receiver, ReferenceType) else receiver
            is_stock = type(getattr(method, "__self__", None)) is fixups.DjangoWorkerFixup
            if is_stock and method.__module__ == fixups.__name__:
                signal.disconnect(method)


class QuickSettings(Settings):  # type: ignore[misc]
    """Celery's Settings with default lookups that are three times as fast. Each task call looks up five settings.

    Celery tries every spelling of the name in every configuration source, at the cost of an exception per miss. This
    uses membership tests instead.
    """

    def __getitem__(self, name: str) -> Any:
        *sources, defaults = self.maps
        if type(name) is not str or name not in defaults:
            return super().__getitem__(name)
        spellings = _spellings(name, self.prefix, self._keys)
        for source in sources:
            for spelling in spellings:
                if spelling in source:
                    return super().__getitem__(name)
        return defaults[name]


@lru_cache(MAX_CACHED_NAMES)
def _spellings(name: str, prefix: str | None, renamings: Any) -> tuple[str, ...]:
    """Return every spelling of a setting: its name, its old or new alias, and its namespaced forms."""
    others = [rename(name) for rename in renamings or ()]
    prefixed = [f"{prefix}{name}".upper(), f"{prefix}{name}".lower()] if prefix else []
    return tuple(dict.fromkeys((name, *others, *prefixed)))
