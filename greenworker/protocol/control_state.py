"""Persisted control state: broadcast commands that are stored on the broker as text, for nodes that start later.

Each command has a subject, such as one queue. The latest command for a subject wins.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

from greenworker.base.records import record

# Prefixes of subjects
QUEUE, RATE, TIME, PAUSE, RUNNING = "queue", "rate of", "time of", "pause of", "max_running of"

# Among revoked ids or stamps, an entry with this prefix undoes the earlier revokes. Deleting those would not be enough:
# a node that was offline still has them in its state file, and would pass them on to the others.
UNDO = "unrevoked:"

# The commands that are persisted, each with the prefix of its subject and the argument that names the subject.
_PERSISTED = {
    "pause": (QUEUE, "queue"),
    "resume": (QUEUE, "queue"),
    "rate_limit": (RATE, "task_name"),
    "time_limit": (TIME, "task_name"),
    "pause_task": (PAUSE, "task_pattern"),
    "resume_task": (PAUSE, "task_pattern"),
    "max_running": (RUNNING, "task_name"),
}


def now() -> str:
    """Return the current UTC time as a string that sorts chronologically."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")


@record
class PersistedCommand:
    """A remote-control command that was broadcast to all nodes. ``at`` is a timestamp from ``now``."""

    command: str
    arguments: Mapping[str, Any]
    at: str

    def __str__(self) -> str:
        return f"{self.at} {json.dumps([self.command, self.arguments])}"

    @property
    def subject(self) -> str:
        """The queue or task limit that the command applies to."""
        kind, argument = _PERSISTED[self.command]
        return f"{kind} {self.arguments[argument]}"

    @property
    def is_task_control(self) -> bool:
        """Whether it always applies to all nodes. These are stored and sent apart from the other commands."""
        return _PERSISTED[self.command][0] in (PAUSE, RUNNING)

    @classmethod
    def parse(cls, text: str) -> PersistedCommand:
        """Parse the output of ``str()``. Raise ValueError if it is invalid."""
        at, _, call = text.partition(" ")
        try:
            command, arguments = json.loads(call)
            parsed = to_persisted(command, arguments, at)
        except (TypeError, AttributeError, RecursionError) as exc:
            raise ValueError(f"expected [command, arguments]: {exc}") from exc
        if parsed is None:
            raise ValueError(f"expected one of {', '.join(_PERSISTED)} with a queue or task name; got {call:.200}")
        return parsed


def to_persisted(command: str, arguments: Mapping[str, Any], at: str = "") -> PersistedCommand | None:
    """Return the persisted form of a command, or None if it is not persisted. ``at`` defaults to the current time."""
    _, argument = _PERSISTED.get(command, ("", ""))
    return PersistedCommand(command, dict(arguments), at or now()) if isinstance(arguments.get(argument), str) else None


def lacks_queue(reply: Any) -> bool:
    """Return whether a node's reply to ``pause`` or ``resume`` only says that it does not consume the queue."""
    return isinstance(reply, Mapping) and " is not consumed here" in str(reply.get("error"))


def describe_unconsumed(command: str, queue: str) -> str:
    """Say what a stored ``pause`` or ``resume`` means if no node that replied has the queue."""
    return (
        f"No running worker consumes queue {queue}. "
        f"The {command} is stored, and applies when a greenworker node for that queue starts or returns"
    )


def pause_patterns(commands: Iterable[PersistedCommand]) -> dict[str, str | None]:
    """Return each pattern that the latest ``commands`` name, with the time of its pause, or None if it is resumed."""
    return {
        each.arguments["task_pattern"]: each.at if each.command == "pause_task" else None
        for each in commands
        if each.subject.startswith(PAUSE)
    }


def latest_commands(texts: Iterable[str]) -> list[PersistedCommand]:
    """Parse ``texts`` and return the latest command for each subject. Raise ValueError if one is invalid."""
    return list(
        {each.subject: each for each in sorted(map(PersistedCommand.parse, texts), key=lambda each: each.at)}.values()
    )
