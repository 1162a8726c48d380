"""The control commands that outlast a worker, such as a pause, and which of them this node has yet to apply."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from greenworker.errors import GreenworkerError
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import PersistedCommand

logger = logging.getLogger(__name__)

MAX_COMMANDS = 1_000


class ControlState:
    """The latest persisted control command for each subject (protocol/control_state). Thread-safe.

    Through it, a node catches up on the commands that were issued while it was offline.
    """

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

    def remember(self, command: PersistedCommand) -> None:
        """Record a command so that it can be passed on to other nodes."""
        last = self._known.get(command.subject)
        if last is None or command.at > last.at:
            self._known.pop(command.subject, None)  # so that it moves to the end
            self._known[command.subject] = command
        if len(self._known) > MAX_COMMANDS:
            oldest = next(iter(self._known))
            self._known.pop(oldest, None)

    def apply(self, commands: Iterable[PersistedCommand]) -> None:
        """Apply commands that this node may have missed, unless a later command has superseded them."""
        for command in commands:
            self.remember(command)
            last_change = self._changed_at.entries.get(command.subject, "")
            if command.at <= last_change:
                continue
            try:
                self._apply_command(command)
            except (GreenworkerError, ValueError, TypeError) as exc:
                logger.debug("Skipping a control command that does not apply to this node: %s: %s", command, exc)
            else:
                self._changed_at.put({command.subject: command.at})
                logger.info("Applied a control command issued while this node was offline: %s", command)
