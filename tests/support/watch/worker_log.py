"""Has a project's tasks examined as users do: sends them to a worker with the tool, and reads its log."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from tests.support.scene import Scene
from tests.support.worker import Worker

TOOL = ("-I", "greenworker.watch.celery_worker")
RUNS = 5  # that a complete examination takes at least
ROUNDS = 4  # After that many times as many, it has given up.


def examine(
    scene: Scene, worker: Worker, names: Iterable[str], new_arguments: Callable[[], Sequence[Any]]
) -> dict[str, str]:
    """Return what the only child logs first about each task name, which must succeed. It is "" if nothing was found."""
    results = {}
    for name in names:
        verdict = re.compile(rf"WARNING.*Task {re.escape(name)} (.*(?:examined|share it).*)")
        for _ in range(ROUNDS):
            for _ in range(RUNS):
                scene.call(name, *new_arguments()).get(timeout=180)
            if verdict.search(worker.output):
                break
        (text,) = verdict.findall(worker.wait_for_line(verdict.pattern))
        results[name] = "" if text.startswith("has been examined") else text
    return results
