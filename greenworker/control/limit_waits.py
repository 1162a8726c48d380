"""What a node reports about the limits for which tasks wait. ``diagnosis/limited`` adds up the nodes' reports.

Rule: this costs a task nothing. It reads the scheduler's state and the history when somebody asks.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, Protocol

from greenworker.app.limits import limit_layers, limits_of
from greenworker.app.task_keys import values_of
from greenworker.broker.limits.keyed import UNLIMITED, KeyedLimit
from greenworker.broker.limits.notation import LimitKey, Quota, parse_rates
from greenworker.broker.limits.store import HORIZON, SideQueue
from greenworker.control.diagnosis.limit_terms import QUOTA, RETRY_OF_HEAD, host_terms, rate_terms, running_terms
from greenworker.control.diagnosis.vitals import LimitWait
from greenworker.execution.request import Stage
from greenworker.execution.scheduling.waits import HOST, RATE
from greenworker.protocol.results import RETRY

if TYPE_CHECKING:
    from greenworker.broker.limits.calls.rules import HostLimit
    from greenworker.broker.limits.task_rates import RateLimits
    from greenworker.control.node import Node
    from greenworker.execution.scheduling.gates.limiter import Limiter
    from greenworker.execution.scheduling.stats import TaskStats

MAX_REPORTED = 100
MAX_KEYS = 200  # whose digests are compared with those of the side queues
PACE_PERIOD = 60.0  # seconds over which a pace is measured. A longer time without a run ends the measurement
MIN_RUNS = 5  # for which it goes further back


class LimitsView(Protocol):
    """The limits of tasks (see worker/limits)."""

    rates: RateLimits
    limiters: list[Limiter]


class PastRun(NamedTuple):
    """Times are Unix times. A run that has not ended has None. After a retry, its task is not ``done``."""

    began_at: float
    ended_at: float | None
    done: bool
    keys: Sequence[str]


def pace_of(runs: Sequence[PastRun], now: float) -> float:
    """Return how many tasks a second have been done lately, without counting the idle time before a burst."""
    since = min((run.began_at for run in runs if run.ended_at is None), default=now)
    ended = [(run.ended_at, run.began_at, run.done) for run in runs if run.ended_at is not None]
    count = 0
    for ended_at, began_at, done in sorted(ended, reverse=True):
        if ended_at < since - PACE_PERIOD:
            break
        if count >= MIN_RUNS and ended_at < now - PACE_PERIOD:
            since = ended_at
            break
        count += done
        since = min(since, began_at)
    return count / (now - since) if now > since else 0.0


class LimitWaits:
    """Any thread may use it."""

    def __init__(self, node: Node, limits: LimitsView) -> None:
        self._node = node
        self._limits = limits
        self._statistics = node.scheduler.statistics
        self._hosts = self._statistics.host_status

    # --- the limits that hold a whole task name ---------------------------------------------------------------------

    def of_names(self) -> list[LimitWait]:
        """Describe the hosts and the rates of the task names that this node has received, even if none waits."""
        calls = {} if self._hosts is None else self._hosts.waiting_calls()
        found: list[LimitWait] = []
        counted: set[int] = set()  # several names may share a rate, and so its parked tasks
        for stats in list(self._statistics.by_name.values()):
            found += self._of_hosts(stats, calls.get(stats.name, Counter()))
            found += self._of_rate(stats, counted)
        found = sorted(found, key=lambda each: not each.holds)[:MAX_REPORTED]
        runs = self._runs({each.tasks[0] for each in found})
        now = time.time()
        return [replace(each, pace=pace_of(runs[each.tasks[0]], now)) for each in found]

    def _of_hosts(self, stats: TaskStats, calls: Counter[HostLimit]) -> Iterator[LimitWait]:
        """Yield the host that holds up a task name most, if it has any."""
        hosts = self._hosts
        if hosts is None:
            return
        named = hosts.named_limits_of(stats.name)
        # One slow host among many, as with a crawler, does not hold up the name.
        candidates = [*named, *(limit for limit, count in calls.items() if 2 * count >= stats.running)]
        if not candidates:
            return
        limit = max(candidates, key=lambda limit: (hosts.pause_of(limit).seconds, calls[limit]))
        pause = hosts.pause_of(limit)
        held_by = stats.held_by(time.monotonic())
        runs = stats.ended + stats.running
        calls_per_task = 1.0
        if named == [limit] and stats.ended >= MIN_RUNS:
            calls_per_task = max(1, hosts.count_calls(stats.name)) / runs
        # With full slots the scheduler never gets as far as the host, but a free slot would not help.
        is_stopped = pause.seconds > 0 and named == [limit] and 2 * hosts.count_calls(stats.name) >= runs
        is_shared = limit.section.rate_scope == "cluster"
        quotas = () if limit.rate is None else parse_rates(limit.section.rate_limit)
        yield LimitWait(
            name=f"host {limit.key}",
            terms=host_terms(hosts.describe_limit(limit)),
            tasks=[stats.name],
            queue=stats.queue,
            holds=is_stopped or held_by is HOST or (held_by is not RATE and calls[limit] > 0),
            started=min(calls[limit], stats.running),
            quotas=self._share([Quota(each.count / calls_per_task, each.period) for each in quotas], is_shared),
            burst=limit.section.burst,
            is_shared=is_shared,
            pause=pause.seconds,
            pause_reason=pause.reason,
        )

    def _of_rate(self, stats: TaskStats, counted: set[int]) -> Iterator[LimitWait]:
        rates, now = self._limits.rates, time.monotonic()
        rate = rates.by_task.get(stats.name)
        if rate is None:
            return
        is_shared = rates.is_shared(stats.name)
        parked = 0 if id(rate) in counted else rate.count_parked(now)
        counted.add(id(rate))
        pause = rate.used_up_for(now)
        yield LimitWait(
            name=f"rate_limit of {rates.budget_of(stats.name)}",
            terms=[rate_terms(self._node.app.tasks[stats.name].rate_limit, is_shared=is_shared)],
            tasks=[stats.name],
            queue=stats.queue,
            holds=stats.held_by(now) is RATE or parked > 0 or pause > 0,
            is_task_rate=True,
            parked=parked,
            quotas=self._share(rate.quotas_in_starts, is_shared),
            burst=rate.burst,
            is_shared=is_shared,
            pause=pause,
            pause_reason=QUOTA,
        )

    # --- the limits that have a side queue for each key -------------------------------------------------------------

    def of_keys(self, sides: Iterable[SideQueue]) -> dict[str, LimitWait]:
        """Describe those of the side queues whose tasks this node would run, by their names."""
        queues = self._node.consumer.queues
        consumed = {spec.name for spec in queues.specs}.difference(queues.paused)
        by_limit: defaultdict[str, list[SideQueue]] = defaultdict(list)
        for side in sides:
            if side.origin in consumed:
                by_limit[side.task].append(side)
        found = {}
        for limiter, limit, tasks in self._keyed_limits():
            own = by_limit[limit.name]
            in_turns = [side for name in self._turns_behind(limit, tasks) for side in by_limit[name]]
            if not (own or in_turns):
                continue
            runs = [run for runs in self._runs(tasks).values() for run in runs]
            keys = _keys_of(own, limit.key, limit.name, runs) | _keys_of(in_turns, limit.key, "fair", runs)
            whole = self._describe_keyed(limit, tasks, runs)
            for side in (*own, *in_turns):
                found[side.name] = _describe_key(whole, limit, keys.get(side, ""), runs, limiter.closed_for(side))
        return found

    def _keyed_limits(self) -> Iterator[tuple[Limiter, KeyedLimit, list[str]]]:
        """Yield each limit with its task names."""
        for limiter in self._limits.limiters:
            found: dict[str, tuple[KeyedLimit, list[str]]] = {}
            for task in list(self._node.app.tasks):
                if (limit := limiter.limit_of(task)) is not None:
                    found.setdefault(limit.name, (limit, []))[1].append(task)
            for limit, tasks in found.values():
                yield limiter, limit, tasks

    def _turns_behind(self, limit: KeyedLimit, tasks: Sequence[str]) -> list[str]:
        """Return the names of the side queues of ``fair`` that a rate with the same key holds up too."""
        if limit.rate is None:
            return []
        rules = (limits_of(self._node.app.tasks[task]).fair for task in tasks)
        return [rule.name for rule in rules if rule is not None and rule.key.name == limit.key.name]

    def _describe_keyed(self, limit: KeyedLimit, tasks: Sequence[str], runs: Sequence[PastRun]) -> LimitWait:
        """Describe what all keys of a limit have in common."""
        options = []
        terms = []
        quotas: Sequence[Quota] = ()
        per_key = f" {limit.key.notation}" if limit.key.name else ""
        if limit.is_ordered:
            options.append("order")
            terms.append(f"one after the other{per_key}")
        elif limit.count != UNLIMITED:
            options.append("max_running")
            terms.append(running_terms(limit.count, per_key, is_shared=limit.shared_running))
        if limit.rate is not None:
            options.append("rate_limit")
            rates = limit_layers(self._node.app.tasks[tasks[0]]).get("rate_limit")
            terms.append(rate_terms(rates, is_shared=limit.shared_rate))
            quotas = [each for each in limit.quotas or [Quota(limit.rate, 1.0)] if not each.weight]
        pace = pace_of(runs, time.time())
        return LimitWait(
            name=f"{' and '.join(options) or 'pause_after'} of {limit.budget}",
            terms=terms,
            tasks=tasks,
            holds=True,
            quotas=self._share(quotas, limit.shared_rate),
            burst=limit.burst,
            is_shared=limit.shared_rate,
            pace=pace,
            pace_of_all_keys=pace,
        )

    # --- for both ---------------------------------------------------------------------------------------------------

    def allowed_at_once(self, run_times: Mapping[str, float]) -> dict[str, int]:
        """Return how many runs of these seconds can overlap, for the task names that have a limit without a key."""
        allowed: defaultdict[str, list[float]] = defaultdict(list)
        for name, seconds in run_times.items():
            if (rate := self._limits.rates.by_task.get(name)) is not None:
                allowed[name].append(rate.rate * seconds)
        for _, limit, tasks in self._keyed_limits():
            if limit.key.name:
                continue
            for name in run_times.keys() & tasks:
                if limit.count != UNLIMITED:
                    allowed[name].append(limit.count)
                if limit.rate is not None:
                    allowed[name].append(limit.rate * run_times[name])
        return {name: max(1, math.ceil(min(counts))) for name, counts in allowed.items()}

    def _share(self, quotas: Iterable[Quota], is_shared: bool) -> list[tuple[float, float]]:
        """Return the value of ``LimitWait.quotas``."""
        processes = 1 if is_shared else self._node.settings.worker.processes or 1
        return [(quota.count / processes, quota.period) for quota in quotas]

    def _runs(self, names: Iterable[str]) -> Mapping[str, list[PastRun]]:
        """Return the runs that go on, and those that the history has, by task name."""
        runs: dict[str, list[PastRun]] = {name: [] for name in names}
        if not runs:
            return runs
        history = self._node.history
        for _, name, _, state, _, at, runtime, _, keys, *_ in history.ended_since(0.0):
            if name in runs:
                runs[name].append(PastRun(at - (runtime or 0.0), at, state != RETRY, keys))
        offset = time.time() - time.monotonic()
        for request in self._node.ledger.at(Stage.RUNNING):
            if request.name in runs:
                runs[request.name].append(PastRun(request.started_at + offset, None, False, history.keys_of(request)))
        return runs


def _keys_of(sides: Sequence[SideQueue], key: LimitKey, scope: str, runs: Sequence[PastRun]) -> dict[SideQueue, str]:
    """Return ``NAME=VALUE`` for the side queues whose key has run here. Their names have only a digest of it."""
    if not (sides and key.name):
        return {}
    unfinished = Counter(label for run in runs if not run.done for label in run.keys)
    busiest = Counter(label for run in runs for label in run.keys)
    labels = {}
    for label in dict(unfinished.most_common(MAX_KEYS) + busiest.most_common(MAX_KEYS)):
        name, _, text = label.partition("=")
        if name == key.name:
            digests = tuple(key.digest(scope, value) for value in values_of(text))
            labels.update({side: label for side in sides if side.key.startswith(digests)})
    return labels


def _describe_key(
    whole: LimitWait, limit: KeyedLimit, label: str, runs: Sequence[PastRun], closed: tuple[float, bool]
) -> LimitWait:
    """Add to ``whole`` what concerns one key. ``closed`` comes from ``Limiter.closed_for``."""
    if not limit.key.name:
        return whole
    now = time.time()
    own = [run for run in runs if label in run.keys]
    wait = replace(whole, has_keys=True, key=label, pace=pace_of(own, now))
    seconds, is_retry = closed
    if is_retry:
        return replace(wait, pause=seconds, pause_reason=RETRY_OF_HEAD)
    if limit.quotas and limit.rate and seconds > 1 / limit.rate + HORIZON:
        return replace(wait, pause=seconds, pause_reason=QUOTA)
    if limit.is_ordered:
        return replace(wait, head_age=max((now - run.began_at for run in own if run.ended_at is None), default=0.0))
    return wait
