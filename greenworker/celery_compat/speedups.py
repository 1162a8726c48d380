"""Faster replacements for the code in which Celery spends a third of each call, and for its Django fixup.

Invariant: a shortcut only handles the common case and falls back to Celery's code for everything else. No values are
cached, so a project can change its settings at any time.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import lru_cache
from typing import Any
from weakref import ReferenceType

from celery import signals
from celery.app import amqp, trace
from celery.app.utils import Settings
from celery.utils.saferepr import saferepr

from greenworker.integrations.django.release import uses_django

MAX_CACHED_NAMES = 1_000  # setting names whose spellings are cached
MAX_ARGUMENTS = 20
_SCALARS = frozenset({int, float, bool, type(None)})


def install_shortcuts(celery: Any) -> None:
    """Install the shortcuts in the project's client, except where Celery's code has already been customized."""
    conf = celery.conf.finalize()
    if type(conf) is Settings and conf.key_t is None:
        object.__setattr__(conf, "__class__", QuickSettings)  # its own __setattr__ would store this as a setting
    for module in (amqp, trace):
        if module.saferepr is saferepr:
            module.saferepr = quick_repr


def bypass_django_fixup() -> None:
    """Disconnect the per-task receivers of Celery's Django fixup, which cost a fifth of an empty task.

    They close connections and caches. ``middleware/release`` does the same, and only after tasks that have opened one.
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


def quick_repr(value: Any, maxlen: int | None = None, *more: Any, **options: Any) -> str:
    """Return the same as ``saferepr``. For a few numbers and simple strings, ``repr`` is six times as fast."""
    kind = type(value)
    if (value is None or kind is bool or kind is float or (kind is int and abs(value) < 2**63)) and maxlen:
        text = repr(value)
        if len(text) < maxlen:
            return text
    if (
        maxlen
        and kind in (tuple, list, dict)
        and len(value) <= MAX_ARGUMENTS
        and _are_small(value, maxlen)
        and (kind is not dict or _are_small(value.values(), maxlen))
    ):
        text = repr(value)
        # The two functions quote and escape differently
        if len(text) < maxlen and "\\" not in text and '"' not in text:
            return text
    return str(saferepr(value, maxlen, *more, **options))


def _are_small(values: Iterable[Any], maxlen: int) -> bool:
    return all(type(each) in _SCALARS or (type(each) is str and len(each) < maxlen) for each in values)
