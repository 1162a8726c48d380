"""Decides which subtasks get a connection beyond the pool's limit, because the holders may be waiting for them.

Rule: whatever else has been let in, there is room for the next level of nesting. A plain allowance would not do, since
further parents would take it. The parent may run on another worker and may poll, so we cannot tell whom it waits for.
"""

from __future__ import annotations

from collections.abc import Hashable

from greenworker.protocol.message import TaskMessage

MAX_SUBTASKS = 20  # beyond the limit at once, of all names and levels


class ExtraSubtasks:
    """The subtasks that are admitted beyond the limit. Only the pool uses it, with its lock."""

    def __init__(self, allowance: int) -> None:
        """Any ``allowance`` subtasks are admitted, and more only for further levels of nesting."""
        self._allowance = allowance
        self.admitted: dict[Hashable, TaskMessage] = {}  # by borrower, the latest last

    def has_room_for(self, message: TaskMessage) -> bool:
        if message.parent_id is None or len(self.admitted) >= MAX_SUBTASKS:
            return False
        if len(self.admitted) < self._allowance:
            return True
        same_name = [other for other in self.admitted.values() if other.task == message.task]
        if not same_name:
            return True
        return same_name[-1].id == message.parent_id  # A recursive task goes depth first, so that one branch can end.
