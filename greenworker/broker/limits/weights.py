"""How much a call of a task counts towards each of its rates."""

from __future__ import annotations

import functools
import logging
import math
import reprlib
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any

from greenworker.broker.limits.notation import Quota, weight_key
from greenworker.broker.limits.quotas import Weights
from greenworker.protocol.message import TaskMessage

logger = logging.getLogger(__name__)


class Scale:
    """Weighs the calls of one task. It may be used in the hub, so it logs through ``call_soon``."""

    def __init__(
        self,
        quotas: Sequence[Quota],
        function: Callable[..., Any],
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        self._keys = [(quota, weight_key(quota, function)) for quota in quotas]
        self._call_soon = call_soon
        self._warned_of: set[str] = set()

    def weigh(self, message: TaskMessage) -> Weights:
        """Return the weights of a call. One above a whole quota counts as that quota, so that the task still runs."""
        weights = []
        for quota, key in self._keys:
            weight = 1.0
            if key is not None:
                weight = self._weight(quota, key.value(message.args, message.kwargs, message.headers), message)
            weights.append(weight)
        return tuple(weights)

    def _weight(self, quota: Quota, value: Any, message: TaskMessage) -> float:
        if _is_weight(value):
            return float(min(value, int(quota.count)))
        if quota.weight not in self._warned_of:
            self._warned_of.add(quota.weight)
            self._call_soon(functools.partial(_warn, message, quota.weight, value))
        return 1.0


def _is_weight(value: Any) -> bool:
    if isinstance(value, Decimal):
        return value.is_finite() and value >= 0
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return is_number and 0 <= value < math.inf


def _warn(message: TaskMessage, weight: str, value: Any) -> None:
    shown = f"a value of type {type(value).__name__}"  # a text may be a secret
    if value is None or isinstance(value, int | float):
        shown = reprlib.repr(value)
    logger.warning(
        "Task %s[%s]: its rate_limit expected a number of 0 or more in the %s, got %s. Such calls count as 1, so the "
        "service may refuse some; pass their weight as a number. This is logged once",
        message.task,
        message.id,
        weight,
        shown,
    )
