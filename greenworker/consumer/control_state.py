"""Apply the persisted control state (protocol/control_state), including commands issued while this node was offline."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from greenworker.errors import GreenworkerError
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import PersistedCommand

logger = logging.getLogger(__name__)

MAX_COMMANDS = 1_000


class ControlState:
    """The latest persisted control command for each subject. Safe to use from any greenlet or thread."""

    def __init__(self, changed_at: StateTable, apply_command: Callable[[PersistedCommand], None]) -> None:
        """``changed_at`` maps each subject to the time it was last changed on this node, by any command.

        ``apply_command`` raises GreenworkerError or ValueError for a command that does not apply to this node.
        """
        self._changed_at = changed_at
        self._apply_command = apply_command
        self._known: dict[str, PersistedCommand] = {}  # by subject, oldest first

    @property
    def known(self) -> list[PersistedCommand]:
        """The latest command for each subject. Other nodes may ask, so this includes those that do not apply here."""
        return [*self._known.values()]

    def remember(self, order: PersistedCommand) -> None:
        """Record a command so that it can be passed on to other nodes."""
        last = self._known.get(order.subject)
        if last is None or order.at > last.at:
            self._known.pop(order.subject, None)
            self._known[order.subject] = order
        if len(self._known) > MAX_COMMANDS:
            self._known.pop(next(iter(self._known)), None)

    def apply(self, orders: Iterable[PersistedCommand]) -> None:
        """Apply commands that this node may have missed, unless a later command has superseded them."""
        for order in orders:
            self.remember(order)
            if order.at <= self._changed_at.entries.get(order.subject, ""):
                continue
            try:
                self._apply_command(order)
            except (GreenworkerError, ValueError, TypeError) as exc:
                logger.debug("Skipping a control command that does not apply to this node: %s: %s", order, exc)
            else:
                self._changed_at.put({order.subject: order.at})
                logger.info("Applied a control command issued while this node was offline: %s", order)
