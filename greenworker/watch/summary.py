"""What a project's tests have shown about shared state."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterator
from typing import Any

from greenworker.watch.celery_runs import CeleryWatch
from greenworker.watch.shared_state.hazards import Hazard, Hazards


def export(watch: CeleryWatch) -> dict[str, Any]:
    """Return what one process has seen as plain data, for ``WatchSummary.add``."""
    own = {str(name): isolation for name, isolation in watch.isolation.items() if not str(name).startswith("celery.")}
    return {
        "warning": watch.warning,
        "hazards": [tuple(each) for each in watch.hazards.all()],
        "judged_runs": {name: runs for name, runs in watch.judged_runs.items() if name in own},
        "is_isolated": {name: isolation == "process" for name, isolation in own.items()},
    }


class WatchSummary:
    """The sum over all test processes."""

    def __init__(self) -> None:
        self._warning = ""
        self._hazards = Hazards()
        self._judged_runs: Counter[str] = Counter()
        self._is_isolated: dict[str, bool] = {}

    def add(self, seen: dict[str, Any]) -> None:
        self._warning = self._warning or seen["warning"]
        for fields in seen["hazards"]:
            self._hazards.add(Hazard(*fields))
        self._judged_runs.update(seen["judged_runs"])
        self._is_isolated |= seen["is_isolated"]

    @property
    def failures(self) -> list[Hazard]:
        """The hazards of the tasks that do not have the option ``isolation="process"``."""
        return sorted(each for each in self._hazards.all() if not self._is_isolated.get(each.task))

    def lines(self) -> Iterator[str]:
        if self._warning:
            yield self._warning
            return
        if not self._judged_runs:
            yield "No Celery task has run, so nothing was watched. Call tasks directly, or set task_always_eager."
            return
        sharing = {each.task for each in self._hazards.all()}
        others = {name: runs for name, runs in self._judged_runs.items() if name not in sharing}
        groups = {
            f"Nothing found in {count} run{'s' * (count > 1)}": [name for name, runs in others.items() if runs == count]
            for count in sorted(set(others.values()) - {0})
        }
        groups |= {
            "Assigned shared state, but ran too rarely to judge": [name for name, runs in others.items() if not runs],
            "Share state, and have isolation = process": [name for name in sharing if self._is_isolated.get(name)],
            "Have not run": [name for name in self._is_isolated if name not in self._judged_runs],
        }
        for title, names in groups.items():
            if names:
                text = f"{title}: {', '.join(sorted(names))}"
                yield textwrap.fill(text, 120, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
        for hazard in self.failures:
            yield f"\nTask {hazard.text}.\nFix: {hazard.cure(has_settings=False)}"
        yield f"\n{len(self.failures)} finding(s) of shared state in {len(self._judged_runs)} watched task name(s)"
