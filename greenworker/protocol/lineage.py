"""The headers by which a revoke finds the rest of a job, in greenworker's own App.

* A step is *part of* each task whose result it works towards: the last task of its chain, the body of its chord, or the
  task that it has replaced. Revoking one of these ids revokes the step.
* A task's *ancestors* are the task that has sent it, what that one is part of, and their ancestors. Each counts as a
  stamp, such as ``ancestor=ID``. The header has only those that ``root_id`` and ``parent_id`` do not name, so most
  tasks have none.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from greenworker.protocol.message import TaskMessage

PART_OF = "greenworker_part_of"
ANCESTORS = "greenworker_ancestors"
ANCESTOR_STAMP = "ancestor"

# A task that sends itself again has ever more ancestors, so a header keeps only this many of the first and of the last.
KEPT_AT_EACH_END = 8


def wholes_of(message: TaskMessage) -> list[str]:
    """Return the ids that ``message`` is part of, the outermost first."""
    return _read(message.headers, PART_OF)


def ancestors_of(message: TaskMessage) -> list[str]:
    """Return the ids of the ancestors of ``message``, the oldest first."""
    ids = dict.fromkeys([message.root_id, *_read(message.headers, ANCESTORS), message.parent_id])
    return [each for each in ids if each and each != message.id]


def ancestor_stamps(message: TaskMessage) -> list[str]:
    """Return the stamps that revoke ``message`` as a descendant."""
    return [f"{ANCESTOR_STAMP}={each}" for each in ancestors_of(message)]


def handed_down(parent: TaskMessage) -> list[str]:
    """Return the ancestors of the tasks that ``parent`` sends."""
    return [*ancestors_of(parent), *wholes_of(parent), parent.id]


def note_ancestors(message: TaskMessage, parent: TaskMessage) -> None:
    """Give a new message the header for the ancestors that its other fields do not name."""
    named = (message.id, message.root_id, message.parent_id)
    missing = [each for each in handed_down(parent) if each not in named]
    if missing:
        message.headers = with_ids(message.headers, ANCESTORS, missing)


def with_ids(headers: Mapping[str, Any], name: str, ids: Iterable[str]) -> dict[str, Any]:
    """Return a copy of ``headers`` in which the header ``name`` also has ``ids``."""
    merged = list(dict.fromkeys([*_read(headers, name), *ids]))
    del merged[KEPT_AT_EACH_END:-KEPT_AT_EACH_END]
    return {**headers, name: merged}


def _read(headers: Mapping[str, Any], name: str) -> list[str]:
    """Ignore whatever else another program has put into the header."""
    value = headers.get(name)
    if not isinstance(value, list | tuple):
        return []
    return [each for each in value if isinstance(each, str)]
