"""Apply the persisted control state (protocol/control_state), including commands issued while this node was offline."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from greenworker.errors import GreenworkerError
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import Order

logger = logging.getLogger(__name__)

MOST_ORDERS = 1_000


class Orders:
    """Any greenlet or thread may use it."""

    def __init__(self, told: StateTable, obey: Callable[[Order], None]) -> None:
        """``told``: subject -> when this node was last told something about it, by whomever.

        ``obey`` raises GreenworkerError or ValueError for an order that does not concern this node.
        """
        self._told = told
        self._obey = obey
        self._known: dict[str, Order] = {}  # by subject, the oldest first

    @property
    def known(self) -> list[Order]:
        """The last one about each subject, whether it concerns this node or not: others may ask."""
        return [*self._known.values()]

    def note(self, order: Order) -> None:
        """Remember it for nodes that ask."""
        last = self._known.get(order.subject)
        if last is None or order.at > last.at:
            self._known.pop(order.subject, None)
            self._known[order.subject] = order
        if len(self._known) > MOST_ORDERS:
            self._known.pop(next(iter(self._known)), None)

    def follow(self, orders: Iterable[Order]) -> None:
        """Do as all nodes were told while this one may have been away, unless it was told something since."""
        for order in orders:
            self.note(order)
            if order.at <= self._told.entries.get(order.subject, ""):
                continue
            try:
                self._obey(order)
            except (GreenworkerError, ValueError, TypeError) as exc:
                logger.debug("An order for all nodes does not concern this one: %s: %s", order, exc)
            else:
                self._told.put({order.subject: order.at})
                logger.info("While this node was away, all were told: %s", order)
