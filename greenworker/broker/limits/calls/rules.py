"""Which sections ``[host PATTERN]`` apply to a call, and which calls they count together."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from greenworker.base.patterns import matches
from greenworker.broker.limits.hosts import ascii_name
from greenworker.broker.limits.notation import parse_rate
from greenworker.settings.combining import MatchingSections, literal_length
from greenworker.settings.named import HostSettings, split_host

CACHED_HOSTS = 10_000


class HostLimit(NamedTuple):
    """The limits of the calls that have the same ``key``. ``max_running`` is 0 if any number may run at once.

    With a ``rate_key``, the rate counts another set of calls than ``max_running`` does. ``section`` has each limit's
    scope and burst, and ``pattern`` is that of the more specific section from which a limit comes. With
    ``obey_retry_after``, ``hold_scope`` is the scope of its holds. A host ``is_named`` if it has a section without
    wildcards.
    """

    key: str
    max_running: int
    rate: float | None
    section: HostSettings
    pattern: str
    rate_key: str = ""
    hold_scope: str = ""
    is_named: bool = False


class HostRules:
    """``find`` takes a host as ``name:port``, and returns its limit, or None if it has none."""

    def __init__(self, sections: Mapping[str, HostSettings]) -> None:
        self._sections = sections
        most_specific_first = sorted(sections, key=_specificity, reverse=True)
        self._rules = [(*_normalize(pattern), pattern) for pattern in most_specific_first]
        # Otherwise both limits of a host count the calls to that one name, whichever sections they come from.
        has_other_keys = any(sections[pattern].shared or port for _, port, pattern in self._rules)
        self._counts_apart = has_other_keys and len(sections) > 1
        self.find = functools.lru_cache(CACHED_HOSTS)(self._find)

    def sections_for(self, host: str) -> MatchingSections[HostSettings]:
        """Return the sections that apply to a host. One that only says ``max_running = 0`` exempts it from the rest."""
        name, port = _normalize(host)
        patterns = []
        for wanted_name, wanted_port, pattern in self._rules:
            if matches(name, wanted_name) and wanted_port in ("", port):
                patterns.append(pattern)
                section = self._sections[pattern]
                if section.max_running == 0 and section.rate_limit is None and not section.obey_retry_after:
                    break
        return MatchingSections(self._sections, patterns)

    def named_limits(self) -> list[HostLimit]:
        """Return the limits of the hosts that have a section without wildcards."""
        hosts = [f"{name}:{port or 0}" for name, port, pattern in self._rules if _has_no_wildcards(pattern)]
        return list(filter(None, map(self.find, hosts)))

    def _find(self, host: str) -> HostLimit | None:
        matching = self.sections_for(host)
        limit = self._combine_limits(host, matching)
        obeying = self._limit(host, matching.source("obey_retry_after"))
        if obeying is not None and obeying.section.obey_retry_after:
            limit = limit or obeying._replace(max_running=0, rate=None)
            is_for_cluster = has_cluster_scope(obeying.section) or has_cluster_scope(limit.section)
            limit = limit._replace(hold_scope="cluster" if is_for_cluster else "worker")
        if limit is None:
            return None
        return limit._replace(is_named=any(map(_has_no_wildcards, matching.patterns)))

    def _combine_limits(self, host: str, matching: MatchingSections[HostSettings]) -> HostLimit | None:
        running = self._limit(host, matching.source("max_running"))
        rate = self._limit(host, matching.source("rate_limit"))
        if running is None or not running.max_running:
            return rate._replace(max_running=0) if rate and rate.rate else None
        if rate is None or not rate.rate:
            return running._replace(rate=None)
        section = replace(rate.section, max_running=running.max_running, running_scope=running.section.running_scope)
        pattern = min(running.pattern, rate.pattern, key=matching.patterns.index)
        rate_key = rate.key if self._counts_apart else ""
        return HostLimit(running.key, running.max_running, rate.rate, section, pattern, rate_key)

    def _limit(self, host: str, pattern: str | None) -> HostLimit | None:
        if pattern is None:
            return None
        section = self._sections[pattern]
        wanted_name, wanted_port = _normalize(pattern)
        name = wanted_name if section.shared else _normalize(host)[0]
        key = f"{name}:{wanted_port}" if wanted_port else name
        return HostLimit(key, section.max_running or 0, parse_rate(section.rate_limit), section, pattern)


def has_cluster_scope(section: HostSettings) -> bool:
    """Return whether either of a section's scopes is the cluster."""
    return "cluster" in (section.running_scope, section.rate_scope)


def _has_no_wildcards(pattern: str) -> bool:
    return literal_length(pattern) == len(pattern)


def _specificity(pattern: str) -> tuple[int, bool, bool]:
    """A host's name says more than a port, so ``api.example.org`` goes before ``*.example.org:8443``."""
    name, port = split_host(pattern)
    is_exact = literal_length(name) == len(name)
    return literal_length(name), is_exact, bool(port)


def _normalize(host: str) -> tuple[str, str]:
    name, port = split_host(host)
    return ascii_name(name), port
