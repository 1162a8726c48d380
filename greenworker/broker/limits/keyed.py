"""KeyedLimit: the limits of a task that have one key, and therefore one side queue for each of its values."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from greenworker.base.records import record
from greenworker.broker.limits.breaker import BreakerRule
from greenworker.broker.limits.notation import LimitKey, Quota
from greenworker.broker.limits.store import HORIZON, ORDERED_KEY, SideQueue

UNLIMITED = 1_000_000_000  # permits
MAX_BATCH = 100  # messages of one key that a worker fetches ahead of their start
UNMETERED_BATCH = 20  # the same without a rate
IN_ORDER = " in order "  # follows the budget in the name of an ordered limit


@record
class KeyedLimit:
    """``budget`` is the task's name, or the section's pattern if its tasks are ``pooled``.

    ``count`` is ``max_running``, and ``rate`` is in starts per second. ``shared_...`` is True for the scope "cluster".
    If it ``is_ordered``, all its messages pass through its side queues: see execution/scheduling/gates/ordered.
    """

    budget: str
    key: LimitKey
    pooled: bool = False
    count: int = UNLIMITED
    shared_running: bool = True
    rate: float | None = None
    quotas: tuple[Quota, ...] = ()  # a list of rates, or one with a weight. ``rate`` is then no more than a bound
    burst: int = 1
    shared_rate: bool = False
    breaker: BreakerRule | None = None
    is_ordered: bool = False

    @property
    def is_timed(self) -> bool:
        """Whether its messages wait for a point in time, and not just for another task to finish."""
        return self.rate is not None or self.breaker is not None

    @property
    def keeps_order(self) -> bool:
        """Whether the tasks of a key run one after the other, so that users rely on their order."""
        return self.count == 1

    @property
    def is_per_worker(self) -> bool:
        """Whether more workers would run more of its tasks, unless its breaker is open."""
        return (self.count == UNLIMITED or not self.shared_running) and (self.rate is None or not self.shared_rate)

    @property
    def name(self) -> str:
        """What its side queues have as their ``task``. A timed one must not be taken for ``max_running``'s."""
        if self.is_ordered:  # senders need it too, and adding a rate or a breaker must not move the messages
            return f"{self.budget}{IN_ORDER}{self.key.notation}"
        return f"{self.budget} {self.key.notation}" if self.is_timed else self.budget

    @property
    def batch(self) -> int:
        """How many messages of one key may be fetched ahead of their start."""
        if self.quotas:  # whether a second one would fit depends on the first
            return 1
        ahead = UNMETERED_BATCH if self.rate is None else self.burst + math.floor(self.rate * HORIZON)
        return min(ahead, self.count, MAX_BATCH)

    def side(self, queue: str, args: Sequence[Any], kwargs: Mapping[str, Any], headers: Mapping[str, Any]) -> SideQueue:
        """Return the side queue for a call from ``queue``. Raises EncodeError."""
        name = self.name
        key = self.key.of(name, args, kwargs, headers)
        if self.is_ordered:
            key += ORDERED_KEY
        return SideQueue(queue, name, key)
