"""Reads the history that workers have stored: it searches the runs, and adds up the costs over time.

A worker does this for the dashboard, so it yields to the tasks regularly, and gives up at a deadline.
"""

from __future__ import annotations

import heapq
import json
import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any

from greenworker.app.remote.deploys import Deploys, compare
from greenworker.base.threads import Yielder
from greenworker.broker.history import HistoryStore
from greenworker.protocol.costs import add_costs, breakdown_of, describe_tasks, summary_of
from greenworker.protocol.history import FIELDS, PERIODS, RUNS, SHORT_PERIOD, SPANS, PeriodCosts, Query, term, unpack
from greenworker.protocol.redaction import with_masked_errors

logger = logging.getLogger(__name__)

CLOCK_SLACK = 10.0  # seconds by which a worker's clock may be ahead of the store's
MAX_DELAY = 120.0  # seconds until a run is stored, unless its worker is blocked; usually five
MAX_STARTS = 500


class HistoryReader:
    """One request to the store. ``cut_at`` is the Unix time that it had come back to, if it ran out of time."""

    def __init__(self, store: HistoryStore, timeout: float = math.inf) -> None:
        self.cut_at: float | None = None
        self.unreadable = 0  # chunks
        self._store = store
        self._deadline = time.monotonic() + timeout

    def search(self, query: Query, limit: int) -> list[dict[str, Any]]:
        """Return the latest ``limit`` entries that match, latest first."""
        found: list[dict[str, Any]] = []
        enough_at = -math.inf  # once there are enough, an entry in a chunk from before this time is too old
        until = math.inf
        if query.until is not None and self._deadline < math.inf:  # there may be no time to read all later chunks
            until = query.until + MAX_DELAY
        chunks = self._read(RUNS, query.terms(), query.since or 0.0, partial(_matching_entries, query), until)
        for stored_at, matching in chunks:
            if stored_at < enough_at:
                break
            found += matching or ()
            if matching and len(found) >= limit:
                found = heapq.nlargest(limit, found, key=itemgetter("at"))
                enough_at = found[-1]["at"]
        return list(map(_with_breakdown, heapq.nlargest(limit, found, key=itemgetter("at"))))

    def trends(self, interval: int, task: str, deploy_since: float | None = None) -> dict[str, Any]:
        """Return each task name's costs over a span, the workers' starts, and a point for each ``interval``.

        The points are of ``task``, or of all task names. The last one ends with the last full minute.
        The ``changes`` are those of the first deploy since ``deploy_since``, or by default of the latest.
        """
        end = time.time() // SHORT_PERIOD * SHORT_PERIOD
        since = (end - SPANS[interval]) // interval * interval + interval
        by_name: defaultdict[str, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))
        by_time: defaultdict[int, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))
        deploys = Deploys()
        for start, period in self._periods(interval, since):
            deploys.add(period)
            point = by_time[start]
            for name, costs in period.tasks.items():
                add_costs(by_name[name], costs)
                if task in ("", name):
                    add_costs(point, costs)
        times = range(min(by_time, default=int(end)), int(end), interval)
        return {
            "interval": interval,
            "tasks": describe_tasks(by_name),
            "points": [{"time": at, "seconds": min(interval, end - at), **summary_of(by_time[at])} for at in times],
            "starts": [{"time": at, "node": node} for at, node, _ in deploys.starts()[-MAX_STARTS:] if at >= since],
            **_changes(deploys, since, deploy_since),
        }

    def notes(self) -> list[str]:
        """Return what the reader should know about the answer."""
        notes = []
        if self.cut_at is not None:
            minutes = (time.time() - self.cut_at) / 60
            notes.append(f"There was only time to read the last {minutes:,.0f} minutes of the history")
        if self.unreadable:
            notes.append(f"{self.unreadable:,} part(s) of the history are damaged, or from a newer greenworker")
        return notes

    def _periods(self, interval: int, since: float) -> Iterator[tuple[int, PeriodCosts]]:
        """Yield the periods and their starts. Minutes stand in for a long period that a process has not stored."""
        stored = set()
        for length in sorted({interval, SHORT_PERIOD}, reverse=True):
            for _, period in self._read(PERIODS, [term(str(length))], since, _period):
                if period is None:
                    continue
                start = period.start // interval * interval
                identity = period.process, length, period.start  # a retried write may have stored it twice
                if identity in stored or (period.process, interval, start) in stored:
                    continue
                stored.add(identity)
                if start >= since:
                    yield start, period

    def _read[Decoded](
        self,
        series: str,
        terms: Sequence[bytes],
        since: float,
        decode: Callable[[bytes], Decoded],
        until: float = math.inf,
    ) -> Iterator[tuple[float, Decoded | None]]:
        """Like ``HistoryStore.read``, but pass each chunk's JSON through ``decode``."""
        yielder = Yielder()
        for stored_at, data in self._store.read(series, terms, since - CLOCK_SLACK, until):
            yielder.step()
            if time.monotonic() > self._deadline:
                self.cut_at = self.cut_at or stored_at
                return
            try:
                value = None if data is None else decode(unpack(data))
            except (ValueError, TypeError, LookupError, AttributeError, RecursionError) as exc:  # see ``notes``
                logger.debug("Cannot read a chunk of the history: %r", exc)
                self.unreadable += 1
            else:
                yield stored_at, value


def _changes(deploys: Deploys, since: float, deploy_since: float | None) -> dict[str, Any]:
    by_deploy = deploys.costs()
    times = [at for at in by_deploy if at >= since][-MAX_STARTS:]
    if deploy_since is None:
        chosen = max(times, default=None)
    else:
        chosen = min((at for at in times if at >= deploy_since), default=None)
    return {"deploys": times, "deploy": chosen, "changes": [] if chosen is None else compare(by_deploy, chosen)}


def _matching_entries(query: Query, chunk: bytes) -> list[dict[str, Any]]:
    if not query.may_match(chunk):
        return []
    entries = (dict(zip(FIELDS, row[: len(FIELDS)], strict=True)) for row in json.loads(chunk))
    return [{**entry, "at": float(entry["at"])} for entry in entries if query.matches(entry)]


def _period(chunk: bytes) -> PeriodCosts:
    fields = json.loads(chunk)
    return PeriodCosts(**{name: fields[name] for name in PeriodCosts._fields if name in fields})


def _with_breakdown(entry: dict[str, Any]) -> dict[str, Any]:
    costs = entry.pop("costs")
    entry["wait_error"] = costs.pop("wait_error", None) if costs else None
    breakdown = breakdown_of({**costs, "seconds": entry["runtime"]}) if costs else None
    return {**with_masked_errors(entry), "breakdown": breakdown}
