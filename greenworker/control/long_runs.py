"""Notices late-acked runs that last longer than a shutdown may wait, before a deployment cuts one off."""

from __future__ import annotations

import inspect
import logging
import time
from collections.abc import Mapping

from greenworker.app.task import Task
from greenworker.control.diagnosis.stuck import describe_long_run
from greenworker.control.diagnosis.vitals import LongRun
from greenworker.control.node import Node
from greenworker.execution.request import Stage
from greenworker.settings.shutdown import unattended_timeout

logger = logging.getLogger(__name__)


class LongRuns:
    """Remembers the longest such run of each task name, and logs the first."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._runs: dict[str, LongRun] = {}

    def check(self, finished: Mapping[str, float]) -> list[LongRun]:
        """Check the running tasks, and the seconds of ``finished`` runs by name. Return the long runs so far."""
        node = self._node
        timeout = unattended_timeout(node.settings)
        now = time.monotonic()
        running = [(request.name, now - request.started_at) for request in node.ledger.at(Stage.RUNNING)]
        for name, seconds in (*finished.items(), *running):
            known = self._runs.get(name)
            is_longest = seconds > (known.seconds if known else timeout)
            if not (is_longest and name in node.app.tasks and node.app.tasks[name].acks_late):
                continue
            if _saves_checkpoints(node.app.tasks[name]):  # a shutdown stops it at the next one, and loses nothing
                continue
            self._runs[name] = LongRun(name, seconds, timeout)
            if known is None:
                finding = describe_long_run(self._runs[name])
                logger.warning("%s: %s", finding.text, finding.fix)
        return list(self._runs.values())


def _saves_checkpoints(task: Task) -> bool:
    """Judge by the task's code too, because this process does not see what a run in a child does."""
    code = getattr(inspect.unwrap(task.run), "__code__", None)
    is_in_code = code is not None and "checkpoint" in code.co_names and not hasattr(task, "celery")
    return task.run_checkpoints.used or (task.bind and is_in_code)
