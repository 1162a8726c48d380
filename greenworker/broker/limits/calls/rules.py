"""Which section ``[host PATTERN]`` applies to a call, and which calls it counts together."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import NamedTuple

from greenworker.base.patterns import matches
from greenworker.broker.limits.hosts import ascii_name
from greenworker.broker.limits.notation import parse_rate
from greenworker.settings.named import HostSettings, split_host

CACHED_HOSTS = 10_000


class HostLimit(NamedTuple):
    """The limits of the calls that have the same ``key``. ``max_running`` is 0 if any number may run at once."""

    key: str
    max_running: int
    rate: float | None
    section: HostSettings
    pattern: str


class HostRules:
    """``find`` takes a host as ``name:port``, and returns its limit, or None if it has none."""

    def __init__(self, sections: Mapping[str, HostSettings]) -> None:
        most_specific_first = sorted(sections, key=lambda pattern: -sum(each not in "*?" for each in pattern))
        self._rules = [(*_normalize(pattern), pattern, sections[pattern]) for pattern in most_specific_first]
        self.find = functools.lru_cache(CACHED_HOSTS)(self._find)

    def _find(self, host: str) -> HostLimit | None:
        name, port = _normalize(host)
        for pattern, wanted_port, header, section in self._rules:
            if matches(name, pattern) and wanted_port in ("", port):
                key = (pattern if section.shared else name) + (wanted_port and f":{wanted_port}")
                limit = HostLimit(key, section.max_running or 0, parse_rate(section.rate_limit), section, header)
                return limit if limit.max_running or limit.rate else None
        return None


def _normalize(host: str) -> tuple[str, str]:
    name, port = split_host(host)
    return ascii_name(name), port
