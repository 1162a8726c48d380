"""Builds what the doctor's rules take from made-up replies of workers."""

from typing import Any

from greenworker.control.diagnosis.model import Deployment
from greenworker.control.diagnosis.tasks import TaskSummary, summarize_tasks
from greenworker.control.diagnosis.wire import read


def with_facts(*nodes: dict[str, Any]) -> Deployment:
    """Return a deployment whose nodes have given these replies to ``deployment_facts``."""
    return read(Deployment, {"facts": {f"node{number}": node for number, node in enumerate(nodes)}})


def summary(task: dict[str, Any], costs: dict[str, float] | None = None) -> TaskSummary:
    """Return what the doctor makes of one node's facts about the task ``a``."""
    (found,) = summarize_tasks(with_facts({"tasks": {"a": task}, "costs": {"a": costs} if costs else {}}))
    return found
