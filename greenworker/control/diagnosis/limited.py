"""Lists the backlogs that wait for a limit, and estimates how long each needs.

This is no rule, because a limit that holds tasks back does what it was told. The dashboard shows it as a table, and
``backlogs`` reports those that wait for a quota.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence, Set
from dataclasses import replace
from typing import NamedTuple

from greenworker.base.records import record
from greenworker.control.diagnosis.limit_terms import AT_ITS_RATE, IN_TURNS, LIMIT_SUFFIX, RETRY_OF_HEAD, pause_text
from greenworker.control.diagnosis.model import Deployment, ParkedKey, span
from greenworker.control.diagnosis.rate_times import (
    BINDING_SHARE,
    NodeWaits,
    deciding_wait,
    least_seconds,
    seconds_at_limit,
)
from greenworker.control.diagnosis.vitals import LimitWait

MIN_SECONDS = 5.0  # a backlog that needs less is not listed
LONG_HEAD = 10.0  # seconds of running, from which the first task of an ordered key is mentioned
MAX_LISTED = 100
COMPARED_POLLS = 3
REACHED_SHARE = 0.8  # tasks that also wait for a host are held by their rate if they go at this share of it
SLOWED_BY_SLOTS = "All slots are busy, so they start more slowly than the limit allows"


@record
class LimitedBacklog:
    """``waiting`` tasks need ``seconds``, or more if that ``is_lower_bound``. It is None while they have no pace.

    ``part`` is "key" for the backlog of one ``key``, which is empty if unknown, and "rest" for a limit's other keys.
    """

    limit: str
    terms: Sequence[str]
    tasks: Sequence[str]
    waiting: int
    seconds: float | None
    is_lower_bound: bool
    note: str = ""
    part: str = ""
    key: str = ""
    pause_reason: str = ""  # a key of limit_terms.PAUSES, if nothing starts for now


class Count(NamedTuple):
    """Of the tasks that are ``waiting``, some are ``estimated`` from the names of others in their queue."""

    waiting: int
    estimated: int = 0

    @property
    def certain(self) -> int:
        return self.waiting - self.estimated


def limited_backlogs(found: Deployment) -> list[LimitedBacklog]:
    """Return the notable ones, starting with those that need longest."""
    backlogs = [each for each in (*_of_names(found), *_of_keys(found)) if _is_notable(each)]
    backlogs.sort(key=lambda each: (each.seconds is not None, -(each.seconds or 0.0)))
    return backlogs[:MAX_LISTED]


def without_outliers(polls: Sequence[Sequence[LimitedBacklog]]) -> list[LimitedBacklog]:
    """Return the backlogs of the last of up to three polls, each with the median of its counts in all three.

    A worker takes a held backlog's messages in bursts, and returns them within a second. The queue and the workers are
    not asked at the same instant, so now and then a poll misses such a burst or counts it twice. A lower bound
    is the lowest of all polls.
    """
    backlogs = []
    for backlog in polls[-1]:
        same = [each for poll in polls for each in poll if _is_same_backlog(each, backlog)]
        if backlog.part:  # side queues are counted in one place
            backlogs.append(backlog)
            continue
        median = backlog
        if len(same) == COMPARED_POLLS:
            _, median, _ = sorted(same, key=lambda each: each.waiting)
        if median.waiting == backlog.waiting:
            median = backlog
        seconds = median.seconds
        if backlog.is_lower_bound:
            seconds = min(each.seconds or 0.0 for each in same) or None
        backlogs.append(replace(backlog, waiting=median.waiting, seconds=seconds))
    return backlogs


def later(backlog: LimitedBacklog, seconds: float) -> LimitedBacklog:
    """Return the backlog with a lower bound that still holds ``seconds`` after it was counted."""
    if not (backlog.is_lower_bound and backlog.seconds):
        return backlog
    return replace(backlog, seconds=max(0.0, backlog.seconds - seconds))


def _is_same_backlog(one: LimitedBacklog, other: LimitedBacklog) -> bool:
    is_in_same_state = one.is_lower_bound == other.is_lower_bound and bool(one.note) == bool(other.note)
    return one.limit == other.limit and one.tasks == other.tasks and is_in_same_state


def _is_notable(backlog: LimitedBacklog) -> bool:
    return backlog.waiting > 0 and (backlog.seconds is None or backlog.seconds >= MIN_SECONDS or bool(backlog.note))


# --- hosts, and rates without a key -----------------------------------------------------------------------------------


def _of_names(found: Deployment) -> Iterator[LimitedBacklog]:
    by_limit: defaultdict[str, defaultdict[str, list[LimitWait]]] = defaultdict(lambda: defaultdict(list))
    for name, node in found.vitals.items():
        for wait in node.limits or ():
            if wait.queue in node.queues:  # otherwise it is paused
                by_limit[wait.name][name].append(wait)
    by_task: defaultdict[str, list[NodeWaits]] = defaultdict(list)  # of each of its limits
    for nodes in by_limit.values():
        for task in {wait.tasks[0] for wait in _all_waits(nodes)}:
            by_task[task].append(_only(nodes, {task}))

    # A task name is listed under one limit only, or its tasks would count twice.
    held: defaultdict[str, set[str]] = defaultdict(set)
    for task, limits in by_task.items():
        tightest = _tightest_limit(found, task, limits)
        if tightest is not None:
            held[deciding_wait(tightest).name].add(task)

    for limit, tasks in held.items():
        counts = [_count_unstarted(found, task) for task in tasks]
        waits = _all_waits(by_limit[limit])
        waits += [wait for task in tasks for wait in _rate_waits(by_task[task]) if wait.name != limit]
        waiting = sum(each.waiting for each in counts) + sum(wait.started + wait.parked for wait in waits)
        count = Count(waiting, sum(each.estimated for each in counts))
        yield _of_name(found, count, _with_other_consumers(found, _only(by_limit[limit], tasks)))


def _all_waits(nodes: NodeWaits) -> list[LimitWait]:
    return [wait for own in nodes.values() for wait in own]


def _rate_waits(limits: Sequence[NodeWaits]) -> list[LimitWait]:
    return [wait for nodes in limits for wait in _all_waits(nodes) if wait.is_task_rate]


def _only(nodes: NodeWaits, tasks: Set[str]) -> NodeWaits:
    """Return the reports about these task names, from the nodes that have any."""
    chosen = {name: [wait for wait in own if wait.tasks[0] in tasks] for name, own in nodes.items()}
    return {name: own for name, own in chosen.items() if own}


def _tightest_limit(found: Deployment, task: str, limits: Sequence[NodeWaits]) -> NodeWaits | None:
    """Return which of a name's rate and hosts makes its backlog take longest, or None if none of them holds it."""
    is_parked = _count_at_its_rate(found, task) > 0
    if not (is_parked or any(wait.holds for nodes in limits for wait in _all_waits(nodes))):
        return None

    def is_involved(wait: LimitWait) -> bool:
        return wait.holds or wait.started > 0 or (wait.is_task_rate and is_parked)

    waiting = _count_unstarted(found, task).waiting + sum(wait.parked for wait in _rate_waits(limits))

    def seconds_because_of(nodes: NodeWaits) -> float:
        seconds = seconds_at_limit(waiting, _with_other_consumers(found, nodes))
        pace = sum(wait.pace for wait in _all_waits(nodes))
        if pace and not deciding_wait(nodes).is_task_rate:  # what a host's max_running allows can only be measured
            seconds = max(seconds, REACHED_SHARE * waiting / pace)
        return seconds

    return max((nodes for nodes in limits if any(map(is_involved, _all_waits(nodes)))), key=seconds_because_of)


def _with_other_consumers(found: Deployment, nodes: NodeWaits) -> NodeWaits:
    """Assume the same limit in the consumers that have not reported it, as before their first such task."""
    waits = _all_waits(nodes)
    queues = {wait.queue for wait in waits}
    unused = replace(waits[0], holds=False, pace=0.0, pause=0.0)
    consumers = {name: [unused] for name, own in found.nodes.items() if not queues.isdisjoint(own)}
    return {**consumers, **nodes}


def _of_name(found: Deployment, count: Count, nodes: NodeWaits) -> LimitedBacklog:
    """Estimate a backlog, and say so if it is the slots that slow it down, rather than its rate."""
    backlog = _estimate(count, nodes)
    wait = deciding_wait(nodes)
    if wait.pause or not (wait.is_task_rate and found.lacks_slots(wait.queue)):
        return backlog
    if not any(each.pace for own in nodes.values() for each in own):
        return replace(backlog, seconds=least_seconds(count.certain, nodes) or None, is_lower_bound=True)
    if seconds_at_limit(count.waiting, nodes) < BINDING_SHARE * (backlog.seconds or 0.0):
        return replace(backlog, note=SLOWED_BY_SLOTS)
    return backlog


def _count_at_its_rate(found: Deployment, task: str) -> int:
    """Count the tasks in the side queues of a cluster-wide rate."""
    return sum(limits.get(task + AT_ITS_RATE, 0) for limits in found.limited.values())


def _count_unstarted(found: Deployment, task: str) -> Count:
    """Count a name's tasks in workers and in side queues, and estimate its share of those in the queues."""
    count = _count_at_its_rate(found, task)
    estimated = 0
    for queue in found.queues:
        if queue.paused:
            continue
        held = found.held_in_workers(queue.name)
        sample = Counter(found.samples.get(queue.name, {}))
        shares = sample or +held or _running(found, queue.name)
        queued = round(queue.depth * shares[task] / max(1, shares.total()))
        count += held[task] + queued
        estimated += max(0, queued - sample[task])
        for limit, parked in found.limited.get(queue.name, {}).items():
            if IN_TURNS in limit and LIMIT_SUFFIX.sub("", limit) == task:
                count += parked
    return Count(count, estimated)


def _running(found: Deployment, queue: str) -> Counter[str]:
    """Count by name the queue's running tasks that wait for a limit. They stand in if workers have prefetched none."""
    running: Counter[str] = Counter()
    for node in found.vitals.values():
        running.update({wait.tasks[0]: wait.started for wait in node.limits or () if wait.queue == queue})
    return running


# --- limits with side queues ------------------------------------------------------------------------------------------


def _of_keys(found: Deployment) -> Iterator[LimitedBacklog]:
    by_limit: defaultdict[tuple[str, str], list[ParkedKey]] = defaultdict(list)
    for parked in found.parked_keys:
        if parked.nodes:
            by_limit[parked.queue, parked.nodes[0].name].append(parked)
    for (queue, _), listed in by_limit.items():
        yield from map(_of_key, _merge_same_keys(listed))
        total = sum(found.limited.get(queue, {}).get(limit, 0) for limit in {each.limit for each in listed})
        yield _of_other_keys(total - sum(each.waiting for each in listed), listed[0].nodes)


def _key_of(parked: ParkedKey) -> str:
    return max(wait.key for wait in parked.nodes)


def _merge_same_keys(listed: Sequence[ParkedKey]) -> list[ParkedKey]:
    """With ``fair``, a key has more than one side queue."""
    merged: dict[object, ParkedKey] = {}
    for number, parked in enumerate(listed):
        identity = _key_of(parked) or number
        other = merged.get(identity)
        if other is None:
            merged[identity] = parked
        else:
            paused = max(parked, other, key=lambda each: max(wait.pause for wait in each.nodes))
            merged[identity] = replace(paused, waiting=parked.waiting + other.waiting)
    return list(merged.values())


def _of_key(parked: ParkedKey) -> LimitedBacklog:
    paused = max(parked.nodes, key=lambda wait: wait.pause)
    waits = parked.nodes
    if paused.pause_reason == RETRY_OF_HEAD:  # only the nodes that have lately looked at the key know of it
        waits = [replace(wait, pause=paused.pause, pause_reason=paused.pause_reason) for wait in waits]
    backlog = _estimate(Count(parked.waiting), {str(number): [wait] for number, wait in enumerate(waits)})
    if not paused.has_keys:
        return backlog
    head_age = max(wait.head_age for wait in waits)
    if head_age >= LONG_HEAD and not backlog.note:
        backlog = replace(backlog, note=f"The key's first task has been running for {span(head_age)}")
    return replace(backlog, part="key", key=_key_of(parked))


def _of_other_keys(waiting: int, waits: Sequence[LimitWait]) -> LimitedBacklog:
    """Go by the pace of all keys together."""
    pace = sum(wait.pace_of_all_keys for wait in waits)
    seconds = waiting / pace if pace else None
    first = waits[0]
    return LimitedBacklog(first.name, first.terms, first.tasks, waiting, seconds, is_lower_bound=False, part="rest")


# --- how long ---------------------------------------------------------------------------------------------------------


def _estimate(count: Count, nodes: NodeWaits) -> LimitedBacklog:
    """Go by the measured pace or by the rates, whichever takes longer. A pause spoils the former, and comes on top."""
    waits = _all_waits(nodes)
    deciding = deciding_wait(nodes)
    pause = deciding.pause
    pace = sum(wait.pace for wait in waits)
    seconds = seconds_at_limit(count.waiting, nodes)
    least = least_seconds(count.certain, nodes)
    if pause:  # if the estimated tasks take time too, a bound without them could be far too low to be of use
        is_lower_bound = least == least_seconds(count.waiting, nodes)
    else:
        is_lower_bound = not (pace or deciding.is_task_rate)
    if is_lower_bound:
        seconds = least
    elif pace and not pause:
        seconds = max(seconds, count.waiting / pace)
    return LimitedBacklog(
        limit=deciding.name,
        terms=list(dict.fromkeys(term for wait in waits for term in wait.terms)),
        tasks=sorted({task for wait in waits for task in wait.tasks}),
        waiting=count.waiting,
        seconds=seconds or None,
        is_lower_bound=is_lower_bound,
        note=pause_text(pause, deciding.pause_reason),
        pause_reason=deciding.pause_reason if pause else "",
    )
