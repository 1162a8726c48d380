"""Finds out what a revoke or a termination has done, for the command line and the dashboard.

A node replies to these commands at once, and in Celery's words, because Celery's clients wait for only a second. The
reply therefore says neither whether a task has ended, nor whether an id belongs to any task.
"""

from __future__ import annotations

import re
import shlex
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from greenworker.app.remote.control import Control, revoked_by
from greenworker.app.remote.survey import ask_some
from greenworker.base.records import record

END_TIMEOUT = 3.0  # seconds for terminated tasks to end; a child that ignores the request is killed after one
POLL_INTERVAL = 0.25  # seconds
MAX_NAMED = 3  # tasks in a sentence
MAX_PROCESSES = 5  # for which there is advice

# The replies to revoke, terminate_task and revoke_by_stamped_headers of a node on which such a task was running
_HAS_INTERRUPTED = re.compile(r"terminate: (?!tasks unknown$)|[1-9]\d* running task|headers .* revoked(:|$)")


@record
class Terminations:
    """``nodes`` have interrupted a task. The ``unconfirmed`` ones have not said whether it has ended.

    ``still_running`` has a paragraph for each process in which a task runs on, with what to do about it.
    """

    nodes: Sequence[str]
    unconfirmed: Sequence[str]
    still_running: Sequence[str]


def await_terminations(
    control: Control, command: str, arguments: Mapping[str, Any], replies: Mapping[str, Any], timeout: float
) -> Terminations:
    """Wait up to END_TIMEOUT for the tasks that a command has interrupted. ``timeout`` is for each reply."""
    nodes = [node for node, reply in replies.items() if _has_interrupted(reply)]
    revoked = revoked_by(command, arguments)
    chosen: dict[str, Any] = {"task_pattern": arguments.get("task_pattern")}
    if revoked is not None:
        chosen = {"ids": list(revoked.ids), "stamps": list(revoked.stamps)}
    deadline = time.monotonic() + END_TIMEOUT
    running: dict[str, list[dict[str, Any]]] = {}  # by node, as of its latest reply
    waiting = _ours(control, nodes, timeout)
    while waiting:
        is_last = time.monotonic() >= deadline
        answers = ask_some(control, "still_running", chosen, waiting, timeout)
        for node in waiting:
            running.pop(node, None)
        running.update({node: tasks for node, tasks in answers.items() if isinstance(tasks, list)})
        waiting = [node for node, tasks in running.items() if tasks]
        if is_last or not waiting:
            break
        time.sleep(POLL_INTERVAL)
    return Terminations(nodes, [node for node in nodes if node not in running], _describe_running(running))


def unknown_ids(control: Control, ids: Sequence[str], nodes: Sequence[str], timeout: float) -> dict[str, list[str]]:
    """Return the ids that none of ``nodes`` holds or remembers, each with some known ids that start with it."""
    answers = ask_some(control, "complete_ids", {"ids": list(ids)}, _ours(control, nodes, timeout), timeout)
    completions = {node: found for node, found in answers.items() if isinstance(found, list)}
    known = {task_id for found in completions.values() for task_id in found}
    others = [node for node in nodes if node not in completions]
    for held in ask_some(control, "query_task", {"ids": list(ids)}, others, timeout).values():
        if isinstance(held, Mapping):
            known.update(held.keys() & set(ids))
    unknown = [task_id for task_id in ids if task_id not in known]
    return {start: sorted(each for each in known if each.startswith(start))[:MAX_NAMED] for start in unknown}


def _has_interrupted(reply: Any) -> bool:
    return isinstance(reply, Mapping) and bool(_HAS_INTERRUPTED.match(str(reply.get("ok"))))


def _ours(control: Control, nodes: Sequence[str], timeout: float) -> list[str]:
    """Leave out Celery's nodes, which log a traceback for each unknown command."""
    stats = ask_some(control, "stats", {}, nodes, timeout)
    return [node for node, reply in stats.items() if isinstance(reply, Mapping) and "steps" in reply]


def _describe_running(running: Mapping[str, Sequence[Mapping[str, Any]]]) -> list[str]:
    by_process: defaultdict[tuple[str, int], list[Mapping[str, Any]]] = defaultdict(list)
    for node, tasks in running.items():
        for task in tasks:
            by_process[node, task["pid"]].append(task)
    texts = [_advice(node, tasks) for (node, _), tasks in by_process.items()]
    if len(texts) > MAX_PROCESSES:
        return [*texts[:MAX_PROCESSES], f"Tasks are still running in {len(texts) - MAX_PROCESSES} more process(es)."]
    return texts


def _advice(node: str, tasks: Sequence[Mapping[str, Any]]) -> str:
    """Describe the tasks that run on in one process."""
    first = tasks[0]
    subject = f"{first['name']}[{first['id']}] is still running on {node}"
    if len(tasks) > 1:
        subject += ", among others"
    cause = f"{subject}. It is slow to clean up, or catches SystemExit, as a bare except does."
    if first["in_child"]:
        return f"{cause} To stop it now, run:\ngreenworker control terminate {shlex.quote(first['id'])} signal=KILL"
    return (
        f"{cause} Only killing its process is sure to stop it. The process's other tasks are then interrupted too, "
        f"and are lost unless they are acknowledged late. To do so, run on that host:\nkill -9 {first['pid']}"
    )
