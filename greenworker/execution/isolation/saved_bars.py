"""Reads which tasks the releases up to 0.11.0 have *barred* from green threads, so that none turns green unnoticed.

Those releases moved such a task to child processes by themselves, and saved that in ``verdicts-KEY.json``.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from greenworker.errors import SettingsError
from greenworker.execution.isolation.modes import Modes, ini_lines, name_ini_lines
from greenworker.settings.model import Settings
from greenworker.settings.named import GREEN, PROCESS
from greenworker.settings.state import state_directory
from greenworker.watch.shared_state.hazards import LOCK, is_cleared

logger = logging.getLogger(__name__)

SHARING_CAUSES = {"shares": "its runs share state", "sharing_error": "a run has failed as if it shared a client"}
OTHER_CAUSES = {
    "fork": "a run has forked",
    "terminal": "a run has opened a pseudo-terminal",
    "leaks": "its runs have made the worker grow",
    "needs_process": "it cannot run in green threads",
}
# These did not bar a task for good, so they count only as its latest verdict.
PASSING_CAUSES = {
    "blocks": "it has blocked the event loop",
    "waits_in_c": "it has waited inside a C library",
    "saturates": "its backlog needs more than one core",
    "fails": "it has failed more often in green threads",
}
CAUSES = SHARING_CAUSES | OTHER_CAUSES | PASSING_CAUSES


class Bar(NamedTuple):
    task: str
    cause: str
    detail: str
    file: Path
    kind: str = ""  # of its Hazard, if it has one, like the next
    expression: str = ""

    @property
    def safe_isolation(self) -> str:
        """A lock guards nothing across child processes, and green runs only take turns at it."""
        return GREEN if self.kind == LOCK else PROCESS

    @property
    def reason(self) -> str:
        detail = f" ({self.detail})" if self.detail else ""
        cause = "its runs take turns at a lock" if self.kind == LOCK else CAUSES[self.cause]
        return cause + detail


def check_saved_bars(settings: Settings, modes: Modes) -> None:
    """Raise SettingsError if a task that was barred for shared state would run green as thread-safe.

    Only warn if it was barred for another reason, or if its project has always run its tasks in one process.
    """
    refused: dict[str, Bar] = {}
    doubted: dict[str, Bar] = {}
    for bar in _read_bars(state_directory(settings)):
        mode = modes.by_name.get(bar.task)
        if mode is None or mode.isolation != GREEN or mode.is_stated:
            continue
        if is_cleared(bar.expression, settings.worker.shared_places):
            continue
        if bar.cause in SHARING_CAUSES and mode.is_declared_safe:
            refused.setdefault(bar.task, bar)
        else:
            doubted.setdefault(bar.task, bar)
    if refused:
        raise SettingsError([_describe(list((doubted | refused).values()))])
    for bar in doubted.values():
        logger.warning(
            "An earlier version of greenworker has kept task %s in child processes, because %s. It now runs in green "
            "threads. To decide where it runs, %s. Write isolation = green only if its runs may overlap",
            bar.task,
            bar.reason,
            name_ini_lines(bar.task, bar.safe_isolation),
        )


def _describe(bars: list[Bar]) -> str:
    return "\n".join(
        [
            "An earlier version of greenworker has moved these tasks to child processes, as it has noted in "
            f"{bars[0].file}. This version moves no tasks, so they would run in green threads:",
            *(f"  {bar.task}, because {bar.reason}" for bar in bars),
            "Add these lines to the worker's INI file (-C). Write isolation = green only for a task whose runs may "
            "overlap, such as one that you have cured, or whose lock guards what it shares.",
            *(ini_lines(bar.task, bar.safe_isolation) for bar in bars),
        ]
    )


def _read_bars(directory: Path) -> Iterator[Bar]:
    """Read all files, because a file's key changes with the project's folder, and so with many deploys."""
    try:
        files = sorted(directory.glob("verdicts-*.json"))
    except OSError:  # then no earlier release could use that directory either
        return
    for file in files:
        try:
            yield from _bars_in(file)
        except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as exc:
            logger.warning("Cannot read which tasks an earlier version has kept in children: %s: %r", file, exc)


def _bars_in(file: Path) -> Iterator[Bar]:
    for task, newest in json.loads(file.read_bytes()).items():
        for row in newest, *newest.get("earlier", ()):
            is_over = row["cause"] in PASSING_CAUSES and row is not newest
            if row["cause"] in CAUSES and not is_over:
                finding = map(str, (row["hazard"] or ())[1:3])
                yield Bar(task, row["cause"], str(row["detail"]), file, *finding)
