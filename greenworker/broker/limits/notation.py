"""The syntax of a task's limits, and the keys that decide which calls share a limit.

rate_limit  = 100/s | 10000/d | 100/10s | 500/m, 60000/m of argument tokens | 10/m, 1000/d per argument account
pause_after = 20 failures in 1m | 20 failures in 1m per header host
max_running = 5 | 2 per header tenant | 2 per argument customer | 2 per argument order.customer
fair        = per header tenant | per argument customer | no
unique      = by args for 1h | by argument order for 10m

Any header or argument can have "host of" before it, as in: max_running = 4 per host of argument url
"""

from __future__ import annotations

import functools
import inspect
import logging
import math
import re
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Any

from kombu.utils.json import dumps

from greenworker.base import units
from greenworker.base.introspection import signature_of
from greenworker.base.records import record
from greenworker.base.spelling import close_matches
from greenworker.broker.limits.hosts import host_of
from greenworker.errors import EncodeError
from greenworker.protocol.serialization import AdvisingEncoder, needs_conversion

logger = logging.getLogger(__name__)

RATE_FORMS = '"100/s", "10/m", "1/h", "10000/d", "100/10s" or "500/m, 60000/m of argument tokens"'
MAX_RUNNING_FORMS = '"5", "2 per header tenant", "2 per argument customer" or "4 per host of argument url"'
UNIQUE_FORMS = '"by args for 1h" or "by argument order for 10m"'
FAIR_FORMS = '"per argument customer", "per header tenant", "per host of argument url" or "no"'
NOT_FAIR = "no"
SCOPES = ("worker", "cluster")
HOST_OF = "host of "  # begins the kind of a key that is a URL's host
HOST_SUFFIX = ".host"  # ends its name, which so differs from that of the whole URL

_MAX_RUNNING = re.compile(r"([1-9]\d{0,5})(?:\s+per\s+((?:host\s+of\s+)?(?:header|argument))\s+(\S+))?")
_FAIR = re.compile(r"per\s+((?:host\s+of\s+)?(?:header|argument))\s+(\S+)")
_UNIQUE = re.compile(r"by\s+(?:(args)|((?:host\s+of\s+)?argument)\s+(\S+))\s+for\s+(\S+)")
_RATE = re.compile(r"([^/\s]+)\s*(?:/\s*([1-9]\d{0,4})?([smhdSMHD])?)?(?:\s+of\s+(header|argument)\s+(\S+))?")
_RATE_SECONDS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_DIGEST_LENGTH = 20  # hex digits: 80 bits, so that keys never collide by chance


@record
class LimitKey:
    """Calls of a task share a limit if their key is equal: a header, an argument, all arguments, or just the task.

    ``kind`` is "header", "argument", "args" or "task". ``name`` is the header's or argument's name, the latter
    perhaps with fields, as in ``order.customer``. ``signature`` is the signature of the task's function.
    The host of a URL has a kind such as "host of argument", and a name such as ``url.host``.
    """

    kind: str
    name: str
    signature: inspect.Signature

    @property
    def notation(self) -> str:
        """The key as it is written in a limit, such as "per argument customer"."""
        return f"per {self.kind} {self._source}".rstrip()

    @property
    def _source(self) -> str:
        """The name of the header, or the path of the argument."""
        return self.name.removesuffix(HOST_SUFFIX) if self.kind.startswith(HOST_OF) else self.name

    def of(self, task: str, args: Sequence[Any], kwargs: Mapping[str, Any], headers: Mapping[str, Any]) -> str:
        """Return a digest that is equal for calls that share the limit.

        All calls that lack the header or argument share one digest. Raises EncodeError for values that are not
        JSON-serializable.
        """
        return self.digest(task, self.value(args, kwargs, headers))

    def digest(self, task: str, value: Any) -> str:
        """Like ``of``, for the calls whose key has this value."""
        try:
            text = dumps([task, self.name, value], sort_keys=True, cls=AdvisingEncoder)  # type: ignore[no-untyped-call]
        except (TypeError, ValueError) as exc:
            raise EncodeError(
                f"task {task}: the values that identify a call must be JSON-serializable: {exc}"
            ) from None
        import hashlib  # 0.6 MB, which most workers never need

        return hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]

    def value(self, args: Sequence[Any], kwargs: Mapping[str, Any], headers: Mapping[str, Any]) -> Any:
        """Return what this key selects of a call."""
        match self.kind:
            case "header":
                return headers.get(self.name)
            case "argument":
                return _field(self._passed(args, kwargs) or self._arguments(args, kwargs), self.name)
            case "host of header":
                return self._host(headers.get(self._source))
            case "host of argument":
                return self._host(_field(self._passed(args, kwargs) or self._arguments(args, kwargs), self._source))
            case "args":
                return self._arguments(args, kwargs)
        return None

    def _host(self, url: Any) -> str | None:
        """A value without a host may contain a password, so a digest stands for it.

        If all such values shared one key, ``unique`` and ``debounce`` would drop calls that have nothing in common.
        """
        if url is None:
            return None
        if isinstance(url, list | tuple):
            hosts = set(map(host_of, url))
            if len(hosts) == 1 and None not in hosts:
                return hosts.pop()
            if url:
                _warn_of_several_hosts(self.notation)
        try:
            return host_of(url) or f"no-host-{self.digest('', url)}"
        except EncodeError:  # a pickled object, which counts as a call without the key
            return None

    def _passed(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the key's argument if it is an ordinary one that was passed. Binding all arguments is much slower."""
        name = self.name.partition(".")[0]
        parameters = self.signature.parameters
        if name not in parameters or parameters[name].kind is not inspect.Parameter.POSITIONAL_OR_KEYWORD:
            return {}
        if name in kwargs:
            return kwargs
        position = list(parameters).index(name)
        return {name: args[position]} if position < len(args) else {}

    def _arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the arguments by name, including defaults, so that positional and keyword calls compare equal."""
        try:
            bound = self.signature.bind(*args, **kwargs)
        except TypeError:  # the call itself will fail with a clear message
            return {"args": args, "kwargs": kwargs}
        for name, parameter in self.signature.parameters.items():
            default = parameter.default
            if name not in bound.arguments and needs_conversion(default):  # pydantic=True converts only what is passed
                bound.arguments[name] = default.value if isinstance(default, Enum) else type(default).__qualname__
        bound.apply_defaults()
        return bound.arguments


WHOLE_TASK = LimitKey("task", "", inspect.Signature())


@record
class MaxRunning:
    """At most ``count`` calls that share ``key`` run at once."""

    count: int
    key: LimitKey


@record
class Unique:
    """Of the calls that share ``key``, only one may be waiting or running, for at most ``period`` seconds."""

    key: LimitKey
    period: float


@record
class Quota:
    """One rate of a ``rate_limit``: ``count`` in ``period`` seconds.

    It counts starts, unless it has a ``weight``, such as "argument tokens" or "header cost".
    """

    count: float
    period: float
    weight: str = ""

    @property
    def per_second(self) -> float:
        """The count per second."""
        return self.count / self.period

    @property
    def label(self) -> str:
        """What is counted, and for how long."""
        return f"{self.period:.0f} {self.weight}"


def parse_rates(rate: str | float | None) -> tuple[Quota, ...]:
    """Parse a ``rate_limit`` without its key. Rates of 0 mean no limit, and are left out. Raises ValueError.

    This includes the syntax of Celery's ``Task.rate_limit``, in which a number is per second.
    """
    if rate is None:
        return ()
    lowest: dict[str, Quota] = {}
    parts = str(rate).split(",")
    if len(parts) > 1 and not all("/" in part for part in parts):  # "60,000/m" would be 60 a second, and no limit
        raise ValueError(
            f'expected a rate with its period before and after each comma, got {rate!r}; write "60000/m" for "60,000/m"'
        )
    for part in parts:
        quota = _parse_quota(part.strip(), rate)
        if 0 < quota.count <= lowest.get(quota.label, quota).count:
            lowest[quota.label] = quota
    quotas = list(lowest.values())
    if not is_plain(quotas) and not all(quota.count.is_integer() for quota in quotas):
        raise ValueError(
            f'expected a rate in whole numbers in a list or with a weight, got {rate!r}; write "1/2s" for "0.5/s"'
        )
    return tuple(quotas)


def _parse_quota(part: str, rate: str | float) -> Quota:
    invalid = ValueError(f"expected a rate such as {RATE_FORMS}, got {rate!r}")
    found = _RATE.fullmatch(part)
    if found is None:
        raise invalid
    number, multiple, unit, kind, name = found.groups()
    try:
        count = float(number)
    except ValueError:
        raise invalid from None
    if math.isnan(count) or (multiple and not unit):
        raise invalid
    if count < 0:
        raise ValueError(f"expected a rate that is not negative, got {rate!r}")
    period = int(multiple or 1) * _RATE_SECONDS[(unit or "s").lower()]
    return Quota(count, period, f"{kind} {name}" if kind else "")


def is_plain(quotas: Sequence[Quota]) -> bool:
    """Return whether these are at most one rate without a weight, which only needs evenly spaced starts."""
    return len(quotas) <= 1 and not any(quota.weight for quota in quotas)


def spreading(quotas: Sequence[Quota]) -> list[Quota]:
    """Return the rates that set the pace of the starts, which are those with the shortest period."""
    shortest = min((quota.period for quota in quotas), default=0.0)
    return [quota for quota in quotas if quota.period == shortest]


def parse_rate(rate: str | float | None) -> float | None:
    """Like ``parse_rates``, but return the starts per second if each weighs 1, or None if there is no limit."""
    return min((quota.per_second for quota in spreading(parse_rates(rate))), default=None)


def check_rates(where: str, rate: str | float | None, function: Callable[..., Any]) -> None:
    """Raise ValueError, with a message that starts with ``where``, for rates that do not fit a task."""
    try:
        quotas = parse_rates(rate)
    except ValueError as exc:
        raise ValueError(f"{where}: {exc}") from None
    for quota in quotas:
        if quota.weight:
            kind, name = quota.weight.split()
            _key(where, kind, name, function)


def weight_key(quota: Quota, function: Callable[..., Any]) -> LimitKey | None:
    """Return what selects a call's weight, if the rate has one. The function need not have the argument."""
    if not quota.weight:
        return None
    kind, name = quota.weight.split()
    return _unchecked_key(kind, name, signature_of(function))


def parse_max_running(where: str, given: str | int, function: Callable[..., Any]) -> MaxRunning:
    """Parse ``max_running`` for the task of ``function``. A ValueError's message starts with ``where``."""
    found = _MAX_RUNNING.fullmatch(str(given).strip())
    if found is None:
        raise ValueError(f"{where}, max_running: expected {MAX_RUNNING_FORMS}, got {given!r}")
    count, kind, name = found.groups()
    return MaxRunning(int(count), _key(f"{where}, max_running", kind or "task", name or "", function))


def parse_unique(where: str, given: str, function: Callable[..., Any]) -> Unique:
    """Parse ``unique`` for the task of ``function``. A ValueError's message starts with ``where``."""
    found = _UNIQUE.fullmatch(str(given).strip())
    try:
        period = units.parse_duration(found[4]) if found else 0.0
    except ValueError:
        period = 0.0
    if found is None or not period:
        raise ValueError(f"{where}, unique: expected {UNIQUE_FORMS}, got {given!r}")
    return Unique(_key(f"{where}, unique", found[1] or found[2], found[3] or "", function), period)


def parse_fair(where: str, given: str, function: Callable[..., Any], *, is_strict: bool = True) -> LimitKey | None:
    """Parse ``fair``, like ``parse_unique``. Unless it ``is_strict``, the function need not have the argument."""
    if given == NOT_FAIR:
        return None
    found = _FAIR.fullmatch(str(given).strip())
    if found is None:
        raise ValueError(f"{where}, fair: expected {FAIR_FORMS}, got {given!r}")
    if is_strict:
        return _key(f"{where}, fair", found[1], found[2], function)
    return _unchecked_key(found[1], found[2], signature_of(function))


def split_key(where: str, given: str, function: Callable[..., Any]) -> tuple[list[str], LimitKey]:
    """Return the words of a valid setting without its ``per ...``, and that key. Raises ValueError."""
    words = given.split()
    if words[-5:-2] == ["per", "host", "of"] and words[-2] in {"argument", "header"}:
        return words[:-5], _key(where, HOST_OF + words[-2], words[-1], function)
    if words[-3:-2] == ["per"]:
        return words[:-3], _key(where, words[-2], words[-1], function)
    return words, _key(where, "task", "", function)


def check_scope(where: str, scope: str) -> None:
    """Raise ValueError for anything but "worker" or "cluster"."""
    if scope not in SCOPES:
        raise ValueError(f'{where}: expected "worker" or "cluster", got {scope!r}')


@functools.cache
def _warn_of_several_hosts(notation: str) -> None:
    logger.warning(
        "The key '%s' expected a URL, or a list of URLs of one host, and got another list. Only calls with the very "
        "same list share its limit. To limit the requests that a task makes, use a section [host PATTERN]",
        notation,
    )


def _field(value: Any, path: str) -> Any:
    """Follow a dotted path through dicts and objects. Return None if a part of it is missing."""
    for name in path.split("."):
        if isinstance(value, Mapping):
            value = value.get(name)
        else:
            value = getattr(value, name, None)
    return value


def _key(where: str, kind: str, name: str, function: Callable[..., Any]) -> LimitKey:
    is_argument = kind.endswith("argument")
    signature = signature_of(function) if is_argument or kind == "args" else inspect.Signature()
    argument, *fields = name.split(".")
    if is_argument and not all(fields):
        raise ValueError(f"{where}: expected an argument or its field, such as order.customer, got {name!r}")
    if is_argument and argument not in signature.parameters:
        near = close_matches(argument, signature.parameters)
        hint = f"did you mean {near[0]!r}?" if near else f"it takes {', '.join(signature.parameters) or 'none'}"
        raise ValueError(f"{where}: the function has no argument {argument!r}; {hint}")
    return _unchecked_key(kind, name, signature)


def _unchecked_key(kind: str, name: str, signature: inspect.Signature) -> LimitKey:
    kind = " ".join(kind.split())
    return LimitKey(kind, name + HOST_SUFFIX if kind.startswith(HOST_OF) else name, signature)
