"""Reads and writes the configuration of a Celery app, in all the spellings that Celery takes, and turns its values into
those of greenworker's settings, and back.

A setting may stand there under its name, under an old one (CELERY_ACKS_LATE), or behind the project's namespace
(CELERY_TASK_ACKS_LATE in Django's settings).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta, tzinfo
from typing import Any

from celery.app.utils import Settings as Configuration
from kombu.serialization import registry

from greenworker.settings.kinds import Kind

UNSET = object()

_COMPRESSIONS = {
    "gzip": "gzip",
    "application/x-gzip": "gzip",
    "zlib": "zlib",
    "bzip2": "bz2",
    "application/x-bz2": "bz2",
    "zstd": "zstd",
    "application/zstd": "zstd",
}
_COLORS: Mapping[Any, Any] = {None: "auto", True: "yes", False: "no"}
_SERIALIZERS = "names of serializers that this process has registered with kombu, such as json"


def given(celery: Any) -> Any:
    """The configuration without Celery's defaults: ``get(name, UNSET)`` works with names in their new spelling."""
    conf = celery.conf.finalize()
    # As Configuration.value_set_for of Celery 5.7 does. Older ones look for the new spelling alone.
    return Configuration({}, conf.maps[:-1], conf._keys, conf.prefix)


def set_value(celery: Any, name: str, value: Any) -> None:
    """Set a setting, so that it counts over what the project has."""
    conf = celery.conf.finalize()  # until then, its namespace is not known
    conf[name] = value
    if conf.prefix:  # before Celery 5.7, the project's own value counts over ours unless it has the same spelling
        spelling = f"{conf.prefix}{name}"
        conf[spelling.upper() if conf.prefix.isupper() else spelling.lower()] = value


def spellings(celery: Any) -> Iterable[str]:
    """The names of everything that the project's configuration has, without its namespace."""
    conf = celery.conf.finalize()
    prefix = (conf.prefix or "").lower()
    for mapping in conf.maps[:-1]:
        for key in mapping:
            if isinstance(key, str) and key.lower().startswith(prefix):
                yield key.lower().removeprefix(prefix)


# --- values. Functions that read one of Celery's get the kind of greenworker's setting. They return None where
# greenworker's default is to hold, and raise ValueError with what was expected.


def plain(value: Any, kind: Kind[Any]) -> Any:
    """A number, a time, a text, yes or no."""
    if value is None:
        return None
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if not isinstance(value, (str, int, float)):
        raise ValueError(kind.expected)
    return kind.parse(str(value).strip())


def or_none(value: Any, kind: Kind[Any]) -> Any:
    """The same, where Celery takes 0 for: not set."""
    return plain(value, kind) if value and value != "0" else None


def or_zero(value: Any, kind: Kind[Any]) -> Any:
    """The same, where Celery takes None for 0."""
    return plain(value or 0, kind)


def slots(value: Any, kind: Kind[Any]) -> Any:
    """``auto`` counts the processors in Celery, which says nothing about green threads."""
    return None if isinstance(value, str) and value.strip().lower() == "auto" else or_none(value, kind)


def serializer(value: Any, kind: Kind[Any]) -> Any:
    """Any that the project has registered with kombu, by its name."""
    return None if value is None else serializers([value], kind)[0]


def serializers(value: Any, kind: Kind[Any]) -> Any:
    """The same for several; Celery takes content types, too."""
    if not isinstance(value, (list, tuple, set, frozenset)):
        raise ValueError(f"a list of {_SERIALIZERS}")
    names = tuple(dict.fromkeys(registry.type_to_name.get(each, each) for each in value))
    if not all(isinstance(name, str) and name in registry.name_to_type for name in names):
        raise ValueError(_SERIALIZERS)
    return names


def compression(value: Any, kind: Kind[Any]) -> Any:
    """Celery's own code compresses what tasks send, also in ways that greenworker does not have."""
    return _COMPRESSIONS.get(value)


def color(value: Any, kind: Kind[Any]) -> Any:
    return _COLORS[value] if value is None or isinstance(value, bool) else _COLORS[plain(value, kind) == "yes"]


def zone(value: Any, kind: Kind[Any]) -> Any:
    """The name of a time zone. One without a name stays with Celery's code."""
    try:
        return plain(str(value) if isinstance(value, tzinfo) else value, kind)
    except ValueError:
        if isinstance(value, tzinfo):
            return None
        raise


def same(value: Any) -> Any:
    return value


def to_compression(value: Any) -> Any:
    return "bzip2" if value == "bz2" else value


def to_color(value: Any) -> Any:
    return {shown: flag for flag, shown in _COLORS.items()}[value]
