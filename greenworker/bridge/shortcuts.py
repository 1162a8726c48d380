"""Other ways to the same answers: shorter ones where Celery's client spends a third of the time of a call, and ones
that do not stop all other tasks where Celery reads, writes or shows a large value.

The rule this file keeps: a shortcut is for the common case alone, and leaves all others to Celery's own code. No answer
is remembered, so a project may change its settings at any time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

from celery.app import amqp, trace
from celery.app.utils import Settings
from celery.utils.saferepr import saferepr
from kombu.serialization import registry
from kombu.utils import json as kombus

from greenworker.protocol import large_json
from greenworker.protocol.large_formats import PacedDecoder, paced_reader, paced_writer
from greenworker.protocol.large_values import LARGE_CHARS, size_of
from greenworker.protocol.serialization import JSON, read_large_json

KNOWN_NAMES = 1_000  # of settings, whose spellings are remembered
MOST_ARGUMENTS = 20
LONG_CHARS = 100_000
SHOWN_LEVELS = 3  # by saferepr
_SCALARS = frozenset({int, float, bool, type(None)})


def take_shortcuts(celery: Any) -> None:
    """Have the client of the project ``celery`` take them, except where somebody has put code of their own."""
    conf = celery.conf.finalize()
    if type(conf) is Settings and conf.key_t is None:
        object.__setattr__(conf, "__class__", QuickSettings)  # its own __setattr__ would make a setting of it
    for module in (amqp, trace):
        if module.saferepr is saferepr:
            module.saferepr = quick_repr
    writing = registry._encoders.get("json")
    if writing is not None and writing.encoder is kombus.dumps:
        registry._encoders["json"] = writing._replace(encoder=write_json)
    if registry._default_encode is kombus.dumps:
        registry._default_encode = write_json
    if registry._decoders.get(JSON) is kombus.loads:
        registry._decoders[JSON] = read_json
    for name, codec in list(registry._encoders.items()):
        if (write := paced_writer(name)) is not None:
            registry._encoders[name] = codec._replace(encoder=write)
    for content_type, decoder in list(registry._decoders.items()):
        if paced_reader(content_type) is not None and not isinstance(decoder, PacedDecoder):
            registry._decoders[content_type] = PacedDecoder(content_type, decoder)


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
    if maxlen and size_of(value, LONG_CHARS) > LONG_CHARS:
        value = _beginning(value, iter(range(maxlen)))
    return str(saferepr(value, maxlen, *more, **options))


def _beginning(value: Any, room: Iterator[int], levels: int = SHOWN_LEVELS) -> Any:
    """``value`` without the members for which there is no ``room``, at one character each.

    ``saferepr`` goes through all that it does not show, to find the closing brackets: a second for a million.
    """
    kind = type(value)
    if kind not in (tuple, list, dict) or not levels:
        return value
    kept: list[Any] = []
    for member in value.values() if kind is dict else value:
        if next(room, None) is None and len(kept) > 1:  # a tuple of one is closed in another way
            break
        kept.append(_beginning(member, room, levels - 1))
    return dict(zip(value, kept, strict=False)) if kind is dict else kind(kept)


def _are_small(values: Iterable[Any], maxlen: int) -> bool:
    return all(type(each) in _SCALARS or (type(each) is str and len(each) < maxlen) for each in values)


def write_json(value: Any) -> Any:
    """What kombu's ``dumps`` returns."""
    if size_of(value, LARGE_CHARS) <= LARGE_CHARS:
        return kombus.dumps(value)  # type: ignore[no-untyped-call]
    return large_json.write(value, kombus.dumps)


def read_json(data: Any) -> Any:
    """What kombu's ``loads`` returns."""
    if not isinstance(data, (str, bytes)) or len(data) <= LARGE_CHARS:
        return kombus.loads(data)  # type: ignore[no-untyped-call]
    return read_large_json(data if isinstance(data, str) else data.decode())
