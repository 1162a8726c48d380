"""A record of what tasks did. Tasks append lines to the file named by TASK_JOURNAL, and the test reads them."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from greenworker.app.context import worker_context

VARIABLE = "TASK_JOURNAL"


def note(**what: Any) -> None:
    """Append one line in a single write, so that many tasks and processes can share the file.

    The line includes the task's id, name and retries, and the wall-clock time as ``at``.
    """
    context = worker_context()
    line = {"id": context.id, "task": context.task, "retries": context.retries} if context else {}
    journal = os.open(os.environ.get(VARIABLE, os.devnull), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.write(journal, (json.dumps({**line, "at": time.time(), **what}) + "\n").encode())
    os.close(journal)


class Journal:
    """The test's view of the file. Pass ``environ`` to the worker so that its tasks write there."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._read_bytes = 0
        self._lines: list[dict[str, Any]] = []

    @property
    def environ(self) -> Mapping[str, str]:
        return {VARIABLE: str(self.path)}

    def lines(self) -> list[dict[str, Any]]:
        """Return all complete lines so far, in order.

        Tests poll this, so only new data is read and parsed.
        """
        if self.path.exists():
            with self.path.open("rb") as file:
                file.seek(self._read_bytes)
                text = file.read()
            whole = text[: text.rfind(b"\n") + 1]
            self._read_bytes += len(whole)
            self._lines += map(json.loads, whole.splitlines())
        return self._lines.copy()

    def of(self, *ids: str) -> list[dict[str, Any]]:
        """Return the lines of the tasks with these ids."""
        wanted = set(ids)
        return [line for line in self.lines() if line.get("id") in wanted]
