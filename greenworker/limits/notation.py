"""The notation of a task's limits, and how to tell which calls share a limit.

rate_limit  = 100/s | 10/m | 1/h
max_running = 5 | 2 per header tenant | 2 per argument customer
unique      = by args for 1h | by argument order for 10m
"""

from __future__ import annotations

import difflib
import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from kombu.utils.json import dumps

from greenworker.base import units
from greenworker.base.records import record
from greenworker.errors import EncodeError

MAX_RUNNING_FORMS = '"5", "2 per header tenant" or "2 per argument customer"'
UNIQUE_FORMS = '"by args for 1h" or "by argument order for 10m"'
SCOPES = ("worker", "cluster")

_MAX_RUNNING = re.compile(r"([1-9]\d{0,5})(?:\s+per\s+(header|argument)\s+(\S+))?")
_UNIQUE = re.compile(r"by\s+(?:(args)|(argument)\s+(\S+))\s+for\s+(\S+)")
_RATE_SECONDS = {"s": 1.0, "m": 60.0, "h": 3600.0}
_DIGEST_LENGTH = 20  # hexadecimal digits: 80 bits, so that keys never meet by chance


@record
class Key:
    """Calls of a task share a limit if they have the same key: a header, an argument, all arguments, or just the task.

    ``kind`` is "header", "argument", "args" or "task". ``name`` is that of the header or argument. ``signature`` is
    that of the task's function.
    """

    kind: str
    name: str
    signature: inspect.Signature

    def of(self, task: str, args: Sequence[Any], kwargs: Mapping[str, Any], headers: Mapping[str, Any]) -> str:
        """A digest that is the same for all calls that share the limit, as do all calls without that header or
        argument.

        Raises EncodeError for values that JSON cannot hold.
        """
        match self.kind:
            case "header":
                value = headers.get(self.name)
            case "argument":
                value = self._arguments(args, kwargs).get(self.name)
            case "args":
                value = self._arguments(args, kwargs)
            case _:
                value = None
        try:
            text = dumps([task, self.name, value], sort_keys=True)  # type: ignore[no-untyped-call]
        except (TypeError, ValueError) as exc:
            raise EncodeError(f"task {task}: calls are told apart by values that JSON can write: {exc}") from None
        import hashlib  # 0.6 MB, which most workers can do without

        return hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]

    def _arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Mapping[str, Any]:
        """The arguments by name, with defaults, so that it does not matter whether they were given by position."""
        try:
            bound = self.signature.bind(*args, **kwargs)
        except TypeError:  # the call itself will fail with a proper message
            return {"args": args, "kwargs": kwargs}
        bound.apply_defaults()
        return bound.arguments


@record
class MaxRunning:
    """At most ``count`` calls that share ``key`` run at once."""

    count: int
    key: Key


@record
class Unique:
    """Of calls that share ``key`` only one may wait or run at a time; that holds for ``period`` seconds at most."""

    key: Key
    period: float


def parse_rate(rate: str | float | None) -> float | None:
    """Starts per second for ``"100/s"``, ``"10/m"``, ``"1/h"`` or a number; None for no limit (None or 0).

    Celery's notation (its documentation of ``Task.rate_limit``). Raises ValueError for anything else.
    """
    if rate is None:
        return None
    count, _, per = str(rate).strip().partition("/")
    try:
        starts = float(count) / _RATE_SECONDS[per.strip().lower() or "s"]
    except (ValueError, KeyError):
        raise ValueError(f'expected a rate such as "100/s", "10/m" or "1/h", got {rate!r}') from None
    if starts < 0:
        raise ValueError(f"expected a rate that is not negative, got {rate!r}")
    return starts or None


def parse_max_running(where: str, given: str | int, function: Callable[..., Any]) -> MaxRunning:
    """Parse the ``max_running`` of the task of ``function``. Raises ValueError, whose text begins with ``where``."""
    found = _MAX_RUNNING.fullmatch(str(given).strip())
    if found is None:
        raise ValueError(f"{where}, max_running: expected {MAX_RUNNING_FORMS}, got {given!r}")
    count, kind, name = found.groups()
    return MaxRunning(int(count), _key(f"{where}, max_running", kind or "task", name or "", function))


def parse_unique(where: str, given: str, function: Callable[..., Any]) -> Unique:
    """Parse the ``unique`` of the task of ``function``. Raises ValueError, whose text begins with ``where``."""
    found = _UNIQUE.fullmatch(str(given).strip())
    try:
        period = units.parse_duration(found[4]) if found else 0.0
    except ValueError:
        period = 0.0
    if found is None or not period:
        raise ValueError(f"{where}, unique: expected {UNIQUE_FORMS}, got {given!r}")
    return Unique(_key(f"{where}, unique", found[1] or found[2], found[3] or "", function), period)


def check_scope(where: str, scope: str) -> None:
    """Raises ValueError for anything but "worker" and "cluster"."""
    if scope not in SCOPES:
        raise ValueError(f'{where}: expected "worker" or "cluster", got {scope!r}')


def _key(where: str, kind: str, name: str, function: Callable[..., Any]) -> Key:
    signature = inspect.signature(function)
    if kind == "argument" and name not in signature.parameters:
        near = difflib.get_close_matches(name, signature.parameters, n=1)
        hint = f"did you mean {near[0]!r}?" if near else f"it takes {', '.join(signature.parameters) or 'none'}"
        raise ValueError(f"{where}: the function has no argument {name!r}; {hint}")
    return Key(kind, name, signature)
