"""The time that a backlog needs because of a limit's rates and its pause, from what the nodes report."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from greenworker.control.diagnosis.vitals import LimitWait

BINDING_SHARE = 0.5  # a limit is the bottleneck if it explains this share of the time that a backlog needs

type NodeWaits = Mapping[str, Sequence[LimitWait]]  # of one limit, by node


def seconds_at_limit(waiting: int, nodes: NodeWaits) -> float:
    """Return about how many seconds the limit alone makes ``waiting`` tasks need."""
    deciding = deciding_wait(nodes)
    seconds = seconds_at_rates(waiting, _sum_quotas(nodes))
    is_closed_everywhere = deciding.is_shared or all(any(wait.pause for wait in own) for own in nodes.values())
    if is_closed_everywhere:
        return deciding.pause + seconds
    return max(deciding.pause, seconds)


def least_seconds(waiting: int, nodes: NodeWaits) -> float:
    """Return a lower bound for those seconds. The tasks of a burst need none, and nor does the first without one."""
    quotas = _sum_quotas(nodes)
    deciding = deciding_wait(nodes)
    burst = deciding.burst
    if not deciding.is_shared:
        burst *= len(nodes)
    saved = 0.0
    if quotas:
        shortest = min(quotas)
        saved = burst * shortest / quotas[shortest]
    return max(deciding.pause, seconds_at_limit(waiting, nodes) - saved)


def deciding_wait(nodes: NodeWaits) -> LimitWait:
    """Return the report whose pause applies to the backlog.

    With limits of their own, that is the node which opens first. A shared limit closes all nodes, also those that have
    not asked the store lately.
    """
    waits = [wait for own in nodes.values() for wait in own]
    holding = [wait for wait in waits if wait.holds] or waits
    if all(wait.is_shared for wait in holding):
        return max(holding, key=lambda wait: wait.pause)
    return min(holding, key=lambda wait: wait.pause)


def _sum_quotas(nodes: NodeWaits) -> dict[float, float]:
    """Return how many tasks all nodes together may start, by the seconds of the period."""
    total: defaultdict[float, float] = defaultdict(float)
    for wait, *_ in nodes.values():  # the names on one node have the limit together
        for period in {period for _, period in wait.quotas}:
            count = min(count for count, other in wait.quotas if other == period)
            if wait.is_shared:
                total[period] = count
            else:
                total[period] += count
    return total


def seconds_at_rates(waiting: int, quotas: Mapping[float, float]) -> float:
    """Return the time for some starts. Only the shortest period spreads them: see broker/limits/quotas."""
    if not (quotas and waiting):
        return 0.0
    shortest = min(quotas)
    interval = shortest / quotas[shortest]
    times = [waiting * interval]
    for period, count in quotas.items():
        rounds, rest = divmod(waiting - 1, count)
        if period > shortest:
            times.append(rounds * period + rest * interval)
    return max(times)
