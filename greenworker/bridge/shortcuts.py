"""Faster equivalents of the code in which Celery's client spends a third of the time of a call.

The rule this file keeps: a shortcut is for the common case alone, and leaves all others to Celery's own code. No answer
is remembered, so a project may change its settings at any time.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any

from celery.app import amqp, trace
from celery.app.utils import Settings
from celery.utils.saferepr import saferepr

KNOWN_NAMES = 1_000  # of settings, whose spellings are remembered
MOST_ARGUMENTS = 20
_SCALARS = frozenset({int, float, bool, type(None)})


def take_shortcuts(celery: Any) -> None:
    """Have the client of the project ``celery`` take them, except where somebody has put code of their own."""
    conf = celery.conf.finalize()
    if type(conf) is Settings and conf.key_t is None:
        object.__setattr__(conf, "__class__", QuickSettings)  # its own __setattr__ would make a setting of it
    for module in (amqp, trace):
        if module.saferepr is saferepr:
            module.saferepr = quick_repr


class QuickSettings(Settings):  # type: ignore[misc]
    """Celery's settings, which find a default in a third of the time. A call looks up five settings.

    Celery tries each spelling of the name in each place where the project may have set it, at the cost of an exception
    for each. Here they are only asked whether they have one.
    """

    def __getitem__(self, name: str) -> Any:
        *given, defaults = self.maps
        if type(name) is not str or name not in defaults:
            return super().__getitem__(name)
        spellings = _spellings(name, self.prefix, self._keys)
        for place in given:
            for spelling in spellings:
                if spelling in place:
                    return super().__getitem__(name)
        return defaults[name]


@lru_cache(KNOWN_NAMES)
def _spellings(name: str, prefix: str | None, renamings: Any) -> tuple[str, ...]:
    """The name, what it was or is called besides, and the name in the project's namespace."""
    others = [rename(name) for rename in renamings or ()]
    prefixed = [f"{prefix}{name}".upper(), f"{prefix}{name}".lower()] if prefix else []
    return tuple(dict.fromkeys((name, *others, *prefixed)))


def quick_repr(value: Any, maxlen: int | None = None, *more: Any, **options: Any) -> str:
    """What ``saferepr`` returns. For a few numbers and plain texts, ``repr`` says the same in a sixth of the time."""
    kind = type(value)
    if (
        maxlen
        and kind in (tuple, list, dict)
        and len(value) <= MOST_ARGUMENTS
        and _are_small(value, maxlen)
        and (kind is not dict or _are_small(value.values(), maxlen))
    ):
        text = repr(value)
        if len(text) < maxlen and "\\" not in text and '"' not in text:  # the two quote and escape differently
            return text
    return str(saferepr(value, maxlen, *more, **options))


def _are_small(values: Iterable[Any], maxlen: int) -> bool:
    return all(type(each) in _SCALARS or (type(each) is str and len(each) < maxlen) for each in values)
