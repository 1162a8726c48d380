"""The outline of a workflow: its tasks' names and ids, stored under its result's id for those who want its progress.

A task is ``{"name": ..., "id": ...}``, and anything else has ``parts``. The header of a chord also has its ``group``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from greenworker.app import workflow
from greenworker.app.workflow import CHORD, GROUP, Node
from greenworker.broker.results.groups import GroupStore

OUTLINE_SUFFIX = ".outline"  # added to a workflow's id to store its outline among the groups

type Outline = dict[str, Any]


def outline_of(node: Node) -> Outline:
    """Return the outline of a normalized workflow that has its ids."""
    kind = node["subtask_type"]
    if kind is None:
        return {"name": node["task"], "id": node["options"]["task_id"]}
    parts = [outline_of(each) for each in workflow.members(node)]
    if kind == CHORD:
        header = {"name": GROUP, "parts": parts, "group": node["options"]["task_id"]}
        parts = [header, outline_of(node["kwargs"]["body"])]
    return {"name": kind, "parts": parts}


def count_steps(outline: Outline) -> int:
    """Return the number of steps. Each member of a chord's header is one, however many tasks it has."""
    if "parts" not in outline:
        return 1
    if "group" in outline:
        return len(outline["parts"])
    return sum(map(count_steps, outline["parts"]))


def count_finished(outline: Outline, groups: GroupStore, is_ready: Callable[[str], bool]) -> int:
    """Return how many of those steps have finished. A header takes one read, since workers count its parts."""
    if "parts" not in outline:
        return int(is_ready(outline["id"]))
    if "group" not in outline:
        return sum(count_finished(each, groups, is_ready) for each in outline["parts"])
    counted, _ = groups.chord_progress(outline["group"])
    if groups.has_ended(outline["group"]):  # asked second, because the count is deleted at the end
        return len(outline["parts"])
    return counted
