"""Decides which of a burst of calls with one key runs, and when. The limit store keeps each key's Burst as a text.

Rule: a call is superseded only by one that was recorded after it, and had not started then. So that one starts after
both were sent, whatever the workers' clocks say. A call that the store does not know always runs.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from greenworker.base import units
from greenworker.base.introspection import signature_of
from greenworker.base.records import record
from greenworker.broker.limits.notation import HOST_OF, LimitKey, split_key
from greenworker.broker.limits.store import BurstSwap, LimitStore

FORMS = 'a time of up to a day, such as "5s", "5s per argument product" or "1m per header tenant"'
KEEP_AFTER = 10 * units.MINUTE  # how long a burst is stored beyond its quiet time, for calls that are redelivered
MAX_WAITING = 1_000  # ids per key. Usually each worker holds one call, but many may be parked
MAX_RELEASED = 10  # ids per key
MAX_SWAPS = 50  # attempts to change a burst that other workers keep changing


@record
class Debounce:
    """A call runs once no other with its ``key`` has come for ``quiet`` seconds, or ``max_wait`` after the first."""

    quiet: float
    max_wait: float | None
    key: LimitKey
    all_arguments: LimitKey


@record
class DebouncedCall:
    """``arguments`` is a digest of all of them. Only a call that ``is_new`` to all workers supersedes others."""

    id: str
    arguments: str
    is_new: bool
    rule: Debounce


@record
class DebounceDecision:
    """The call is dropped if it has a ``successor``, asks again after a ``delay`` in seconds, or else runs.

    ``differs`` means that the successor has other arguments.
    """

    delay: float = 0.0
    successor: str = ""
    differs: bool = False


RUN = DebounceDecision()


@dataclass
class Burst:
    """The recent calls of one key. Times are Unix times."""

    latest: str = ""  # the id of the last call
    arguments: str = ""  # its digest
    began_at: float = 0.0
    due_at: float = 0.0
    waiting: list[str] = field(default_factory=list)  # ids of the calls that have yet to be dropped or to run
    released: list[str] = field(default_factory=list)  # ids of calls that may run; a broker may deliver them as new

    def decide(self, calls: Sequence[DebouncedCall], now: float) -> list[DebounceDecision]:
        """Record the new ones among ``calls``, in order, and then decide on all."""
        known = {*self.waiting, *self.released}
        repeated = set()  # these ids may have been reused for different calls
        for call in calls:
            if call.is_new and call.id in known:
                repeated.add(call.id)
            elif call.is_new:
                known.add(call.id)
                self._add(call, now)
        decisions = [RUN if call.id in repeated else self._decide(call, now) for call in calls]
        del self.waiting[:-MAX_WAITING]
        del self.released[:-MAX_RELEASED]
        return decisions

    def _add(self, call: DebouncedCall, now: float) -> None:
        is_under_way = self.waiting[-1:] == [self.latest]
        if not is_under_way:
            self.began_at = now
        self.latest = call.id
        self.arguments = call.arguments
        self.waiting.append(call.id)
        self.due_at = now + call.rule.quiet
        if call.rule.max_wait is not None:
            self.due_at = min(self.due_at, self.began_at + call.rule.max_wait)

    def _decide(self, call: DebouncedCall, now: float) -> DebounceDecision:
        if call.id not in self.waiting:
            return RUN
        if call.id != self.latest:
            self.waiting.remove(call.id)
            return DebounceDecision(successor=self.latest, differs=call.arguments != self.arguments)
        self.due_at = min(self.due_at, now + call.rule.quiet)  # another worker's clock may be far ahead
        if now < self.due_at:
            return DebounceDecision(delay=self.due_at - now)
        self.waiting.remove(call.id)
        self.released.append(call.id)
        return RUN


def decide_all(
    store: LimitStore, calls: Mapping[str, Sequence[DebouncedCall]], now: float
) -> dict[str, list[DebounceDecision]]:
    """Decide on the calls of each key, usually in two round trips for all of them. Raise LimitStoreError."""
    decided = {key: [RUN] * len(each) for key, each in calls.items()}
    stored = dict.fromkeys(calls, "")  # a guess, which a failed swap corrects
    for _ in range(MAX_SWAPS):
        swaps = []
        proposed = {}
        for key, old in stored.items():
            burst = Burst(**json.loads(old or "{}"))
            proposed[key] = burst.decide(calls[key], now)
            swaps.append(BurstSwap(key, old, json.dumps(vars(burst)), calls[key][0].rule.quiet + KEEP_AFTER))
        stored = {}
        for swap, found in zip(swaps, store.swap_bursts(swaps), strict=True):
            if found == swap.new:
                decided[swap.name] = proposed[swap.name]
            else:
                stored[swap.name] = found
        if not stored:
            break
    return decided


def parse_debounce(
    where: str, given: str | float | None, max_wait: str | float | None, function: Callable[..., Any]
) -> Debounce | None:
    """Parse ``debounce`` and its maximum wait, which 0 turns off. A ValueError's message starts with ``where``."""
    try:
        longest = units.parse_duration(str(max_wait or 0))
    except ValueError as exc:
        raise ValueError(f"{where}, debounce_max_wait: {exc}, got {max_wait!r}") from None
    if given is None:
        return None
    words, key = split_key(f"{where}, debounce", str(given), function)
    problem = ValueError(f"{where}, debounce: expected {FORMS}, got {given!r}")
    try:
        quiet = units.parse_duration(" ".join(words))
    except ValueError:
        raise problem from None
    if quiet > units.DAY or key.kind.removeprefix(HOST_OF) not in {"task", "argument", "header"}:
        raise problem
    if not quiet:
        return None
    all_arguments = LimitKey("args", "", signature_of(function))
    return Debounce(quiet, longest or None, key if key.name else all_arguments, all_arguments)
