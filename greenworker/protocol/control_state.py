"""What operators have told all nodes, as text: it is kept on the broker for nodes that start later.

An order is a remote-control command. Of those about the same subject, such as one queue, the last one counts.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

from greenworker.base.records import record

QUEUE, RATE, TIME = "queue", "rate of", "time of"  # what a subject is, before its name

# Commands that are kept, with what they are about, and the argument that names it.
_KEPT = {
    "pause": (QUEUE, "queue"),
    "resume": (QUEUE, "queue"),
    "rate_limit": (RATE, "task_name"),
    "time_limit": (TIME, "task_name"),
}


def now() -> str:
    """The present as text, in UTC. A later one is the greater text."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")


@record
class Order:
    """All nodes were told ``command`` with ``arguments``, ``at`` this time (see ``now``)."""

    command: str
    arguments: Mapping[str, Any]
    at: str

    def __str__(self) -> str:
        return f"{self.at} {json.dumps([self.command, self.arguments])}"

    @property
    def subject(self) -> str:
        """What it is about."""
        kind, argument = _KEPT[self.command]
        return f"{kind} {self.arguments[argument]}"

    @classmethod
    def parse(cls, text: str) -> Order:
        """The order whose ``str()`` is ``text``. Raises ValueError."""
        at, _, call = text.partition(" ")
        try:
            command, arguments = json.loads(call)
            found = ordered_by(command, arguments, at)
        except (TypeError, AttributeError, RecursionError) as exc:
            raise ValueError(f"expected [command, arguments]: {exc}") from exc
        if found is None:
            raise ValueError(f"expected one of {', '.join(_KEPT)}, and what it is about; got {call:.200}")
        return found


def ordered_by(command: str, arguments: Mapping[str, Any], at: str = "") -> Order | None:
    """The order that a remote-control command is, by default of now; None if it is none that is kept."""
    _, argument = _KEPT.get(command, ("", ""))
    return Order(command, dict(arguments), at or now()) if isinstance(arguments.get(argument), str) else None


def last_orders(texts: Iterable[str]) -> list[Order]:
    """The last order about each subject. Raises ValueError for a text that is none."""
    return list({each.subject: each for each in sorted(map(Order.parse, texts), key=lambda each: each.at)}.values())
