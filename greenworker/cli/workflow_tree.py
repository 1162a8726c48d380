"""Reads a workflow's tasks and their states from the result store, and draws them as a tree.

greenworker's own App stores an outline of each workflow under the id of its result. Without one, as in a Celery
project, the tree is made of what finished tasks have recorded: their parent and their children.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from greenworker.app.app import App
from greenworker.app.outlines import OUTLINE_SUFFIX
from greenworker.app.result import GroupResult, Result
from greenworker.app.workflow import GROUP
from greenworker.protocol.results import FAILURE, PENDING, READY_STATES, SUCCESS
from greenworker.settings.urls import is_rpc

MAX_READ = 1_000  # tasks whose state is read, each in its own round trip
MAX_DEPTH = 100  # generations of children
MAX_DRAWN = 10  # members of one group; those that have not succeeded come first

type Tree = dict[str, Any]  # a task has "name", "id" and "state"; anything may have "parts"


class WorkflowReader:
    """Reads one workflow at a time. All methods block, and raise ResultsError."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._seen: set[str] = set()

    def outlined(self, result_id: str) -> Tree | None:
        """Return the workflow whose result has this id, or None if it has no outline."""
        self._seen = set()
        groups = None if is_rpc(self._app.settings.results.url) else self._app.results.groups
        stored = None if groups is None else groups.restore_group(result_id + OUTLINE_SUFFIX)
        return self._with_states(stored[0]) if stored else None

    def around(self, task_id: str) -> Tree | None:
        """Return the workflow that ends with this task, or else its recorded relatives. None if there are none."""
        tree = self.outlined(task_id)
        if tree is None:
            root = task_id
            for _ in range(MAX_DEPTH):
                meta = self._app.results.get(root)
                if meta is None or not meta.parent_id or not self._has_child(meta.parent_id, root):
                    break
                root = meta.parent_id
            tree = self._descendants(self._app.AsyncResult(root), MAX_DEPTH)
        return tree if tree.get("parts") else None

    def _has_child(self, parent_id: str, task_id: str) -> bool:
        children = self._app.AsyncResult(parent_id).children if parent_id != task_id else []
        members = [each for child in children if isinstance(child, GroupResult) for each in child]
        return any(each.id == task_id for each in (*children, *members))

    def _with_states(self, tree: Tree) -> Tree:
        if "parts" in tree:
            return {**tree, "parts": [self._with_states(each) for each in tree["parts"]]}
        return {**tree, "state": self._app.AsyncResult(tree["id"]).state if self._may_read(tree["id"]) else None}

    def _descendants(self, result: Result, depth: int) -> Tree:
        if isinstance(result, GroupResult):
            return {"name": GROUP, "parts": [self._descendants(each, depth - 1) for each in result]}
        if depth <= 0 or not self._may_read(result.id):
            return {"name": None, "id": result.id, "state": None}
        tree = {"name": None, "id": result.id, "state": result.state}
        parts = [self._descendants(each, depth - 1) for each in result.children]
        return {**tree, "parts": parts} if parts else tree

    def _may_read(self, task_id: str) -> bool:
        count = len(self._seen)
        self._seen.add(task_id)
        return count < min(len(self._seen), MAX_READ)


def states(tree: Tree) -> Counter[str | None]:
    """Count the tasks in ``tree`` by state. None stands for those that were not read."""
    counts: Counter[str | None] = Counter([tree["state"]] if "id" in tree else [])
    for part in tree.get("parts", ()):
        counts.update(states(part))
    return counts


def overall_state(tree: Tree) -> str:
    """Return the state of a workflow that has no result of its own: a group, or one that has not reached its end."""
    found = states(tree).keys()
    return PENDING if not found <= READY_STATES else SUCCESS if found == {SUCCESS} else FAILURE


def progress(tree: Tree) -> str:
    """Return how many tasks in ``tree`` have finished, and how."""
    counts = states(tree)
    unread = counts.pop(None, 0)
    finished = sum(counts[state] for state in READY_STATES)
    notes = [f", {count:,} {state}" for state, count in counts.items() if state not in {SUCCESS, PENDING}]
    return f"{finished:,} of {counts.total():,} finished{''.join(notes)}" + (f", {unread:,} not read" if unread else "")


def draw(tree: Tree) -> Iterator[str]:
    """Yield the lines of ``tree``."""
    if "id" in tree:
        yield "  ".join(text for text in (tree["name"], tree["id"], tree["state"]) if text)
    else:
        yield f"{tree['name']}: {progress(tree)}"
    parts = tree.get("parts", [])
    branches = [draw(each) for each in parts]
    if tree["name"] == GROUP and len(parts) > MAX_DRAWN:
        shown = sorted(parts, key=lambda each: (states(each).keys() <= {SUCCESS, None}, PENDING in states(each)))
        branches = [*map(draw, shown[:MAX_DRAWN]), iter([f"and {len(parts) - MAX_DRAWN:,} more"])]
    for number, lines in enumerate(branches, 1):
        first, later = ("└─ ", "   ") if number == len(branches) else ("├─ ", "│  ")
        yield first + next(lines)
        yield from (later + line for line in lines)
