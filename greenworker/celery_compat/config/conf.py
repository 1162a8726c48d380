"""Reads and writes a Celery app's configuration, and converts values between Celery's and greenworker's formats.

Celery accepts several spellings of a setting: its current name, an old name (CELERY_ACKS_LATE), or a name with the
project's namespace prefix (CELERY_TASK_ACKS_LATE in Django settings).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta, tzinfo
from typing import Any

from celery.app.utils import Settings as Configuration
from kombu.serialization import registry

from greenworker.settings.kinds import ValueKind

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
_SERIALIZERS = "names of serializers registered with kombu in this process, such as json"


def explicit_settings(celery: Any) -> Any:
    """Return the configuration without Celery's defaults. Use ``get(name, UNSET)`` with current setting names."""
    conf = celery.conf.finalize()
    # Same approach as Configuration.value_set_for in Celery 5.7. Older versions only check the current spelling.
    return Configuration({}, conf.maps[:-1], conf._keys, conf.prefix)


def set_value(celery: Any, name: str, value: Any) -> None:
    """Override a setting of the project."""
    conf = celery.conf.finalize()  # the namespace is unknown until then
    conf[name] = value
    if conf.prefix:  # before Celery 5.7, the project's value wins unless ours uses the same spelling
        spelling = f"{conf.prefix}{name}"
        conf[spelling.upper() if conf.prefix.isupper() else spelling.lower()] = value


def configured_names(celery: Any) -> Iterable[str]:
    """Yield every name in the project's configuration, without the namespace prefix."""
    conf = celery.conf.finalize()
    prefix = (conf.prefix or "").lower()
    for mapping in conf.maps[:-1]:
        for key in mapping:
            if isinstance(key, str) and key.lower().startswith(prefix):
                yield key.lower().removeprefix(prefix)


# --- converters. A reader takes Celery's value and the kind of greenworker's setting. It returns None to keep
# greenworker's default, and raises ValueError with a description of what was expected.


def plain(value: Any, kind: ValueKind[Any]) -> Any:
    """Read a number, duration, string or boolean."""
    if value is None:
        return None
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if not isinstance(value, (str, int, float)):
        raise ValueError(kind.expected)
    return kind.parse(str(value).strip())


def path(value: Any, kind: ValueKind[Any]) -> Any:
    """Read a file's name, which may be a ``Path``."""
    return plain(str(value), kind) if value else None


def or_none(value: Any, kind: ValueKind[Any]) -> Any:
    """Like ``plain``, for settings where Celery treats 0 as unset."""
    return plain(value, kind) if value and value != "0" else None


def whole(value: Any, kind: ValueKind[Any]) -> Any:
    """Like ``or_none``, for a count that Celery also accepts as a float, such as 2e5."""
    return or_none(int(value) if isinstance(value, float) else value, kind)


def or_zero(value: Any, kind: ValueKind[Any]) -> Any:
    """Like ``plain``, for settings where Celery treats None as 0."""
    return plain(value or 0, kind)


def slots(value: Any, kind: ValueKind[Any]) -> Any:
    """Read a concurrency. Celery's ``auto`` only changes how the default counts the cores."""
    return None if is_auto(value) else or_none(value, kind)


def is_auto(value: Any) -> bool:
    return isinstance(value, str) and value.strip().lower() == "auto"


def serializer(value: Any, kind: ValueKind[Any]) -> Any:
    """Read the name of any serializer that the project has registered with kombu."""
    return None if value is None else serializers([value], kind)[0]


def serializers(value: Any, kind: ValueKind[Any]) -> Any:
    """Read a list of serializers, given by name or by content type."""
    if not isinstance(value, (list, tuple, set, frozenset)):
        raise ValueError(f"a list of {_SERIALIZERS}")
    names = tuple(dict.fromkeys(registry.type_to_name.get(each, each) for each in value))
    if not all(isinstance(name, str) and name in registry.name_to_type for name in names):
        raise ValueError(_SERIALIZERS)
    return names


def compression(value: Any, kind: ValueKind[Any]) -> Any:
    """Read a compression. Unknown ones are ignored, because Celery's own code compresses what tasks send."""
    return _COMPRESSIONS.get(value)


def color(value: Any, kind: ValueKind[Any]) -> Any:
    return _COLORS[value] if value is None or isinstance(value, bool) else _COLORS[plain(value, kind) == "yes"]


def zone(value: Any, kind: ValueKind[Any]) -> Any:
    """Read a time zone name. An unnamed tzinfo is left to Celery's code."""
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
