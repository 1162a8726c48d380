"""What is known about each task name: its isolation setting, how much it blocks, and so where it runs."""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from greenworker.app.app import App
from greenworker.app.send.routes import find_section
from greenworker.green.fork_watch import FORK, TERMINAL
from greenworker.isolation.process_use import process_use
from greenworker.settings.named import AUTO, GREEN, PROCESS

logger = logging.getLogger(__name__)

WINDOW = 50  # runs that the mean blocking time covers, roughly
# Seconds of blocking in the average run. A name moves to child processes above the first, and back below the second.
HEAVY, LIGHT = 0.01, 0.003
MIN_RUNS = 10  # a new name counts as having run this often, because a first run also connects and fills caches
MAX_BLOCK = 1.0  # seconds that one block counts for at most, so that one accident is soon forgotten
UNPIN_RUNS = 4 * WINDOW  # runs in the worker without a wait inside C, which show that the earlier waits were accidents
SAVED = ("moved", "runs", "blocked", "waited", "seconds", "load")
WAIT, SHARED_STATE = "wait", "shared state"
# Causes that keep a name in child processes for good, because a child cannot see them end
PINS = {
    FORK: "a run has forked or used multiprocessing",
    TERMINAL: "a run has opened a pseudo-terminal",
    SHARED_STATE: "concurrent runs overwrite an attribute of the task, the environment or the working directory",
    WAIT: "it has waited inside a C library",
}


def isolation_modes(app: App) -> dict[str, str]:
    """Return the isolation of each task, by name. Celery's built-in tasks follow the project's."""
    modes = {}
    for task in app.tasks.values():
        section = find_section(app.settings.tasks, task.name)
        modes[task.name] = (section and section.isolation) or task.isolation
    own = {mode for name, mode in modes.items() if not name.startswith("celery.")}
    return modes | {name: PROCESS if own == {PROCESS} else GREEN for name in modes if name.startswith("celery.")}


def process_uses(app: App, modes: Mapping[str, str]) -> dict[str, str]:
    """Return what each ``auto`` task visibly starts processes with, or "", by name."""
    return {task.name: process_use(task) for task in app.tasks.values() if modes.get(task.name) == AUTO}


@dataclass(slots=True, eq=False)
class Profile:
    """The recent runs of one task name. Times are in seconds.

    ``runs`` and ``blocked`` are sums in which older runs count less. ``waited`` (the time that a run yields for),
    ``seconds`` (its whole time) and ``load`` (the share of a CPU that it wants) are moving averages.
    """

    name: str
    mode: str
    moved: bool = False  # its tasks run in child processes
    spread: bool = False  # they do for now, to use the other cores: see isolation/spreading
    known: bool = False  # a run has been seen, so ``moved`` means something
    runs: float = 0.0
    blocked: float = 0.0
    waited: float = 0.0
    seconds: float = 0.0
    load: float = 1.0
    announced: tuple[bool, str] = False, ""  # ``moved`` and ``pinned``, as last logged
    blocked_waiting: float = 0.0  # the part of ``blocked`` that was spent waiting inside C
    first_wait: int = 0  # the number of the first run that did so
    runs_since_wait: int = 0  # in the worker
    pinned: str = ""  # a key of PINS
    uses: str = ""  # see ``process_use``; not saved, so that it follows the code

    @property
    def is_announced(self) -> bool:
        """Whether the log is up to date on where it runs."""
        return self.announced == (self.moved, self.pinned)

    @property
    def needs_own_process(self) -> bool:
        """Whether it needs a process to itself, however little it blocks."""
        return bool(self.uses) or self.pinned in (FORK, TERMINAL, SHARED_STATE)

    def pin(self, cause: str) -> None:
        """Move the name for good. ``cause`` is a key of PINS."""
        self.moved = True
        if not self.needs_own_process:
            self.pinned = cause

    @property
    def mean_blocked(self) -> float:
        """The seconds for which the average run blocks."""
        return self.blocked / max(self.runs, 1.0)

    def add_block(self, seconds: float, started: int, *, waits: bool = False) -> None:
        """Record that a run in the worker has blocked. ``started`` counts the runs since the worker's start."""
        if not self.blocked:
            self.blocked_waiting, self.first_wait = 0.0, 0
            self.runs = min(max(0, started - 1), WINDOW)  # runs that do not block are not tracked
        self.blocked += min(seconds, MAX_BLOCK)
        if waits:
            self.blocked_waiting += min(seconds, MAX_BLOCK)
            self.first_wait, self.runs_since_wait = self.first_wait or started, 0
        self.moved = self.moved or self.blocked >= HEAVY * max(self.runs + 1, MIN_RUNS)
        is_accident = started > MIN_RUNS and started == self.first_wait  # a stalled disk, or a suspended process
        if self.moved and self.blocked_waiting > self.blocked / 2 and not is_accident:
            self.pin(WAIT)

    def add_green_run(self, seconds: float, waited: float) -> None:
        """Record a run in the worker. A moved name has those if it blocks too little to wait for a child."""
        self.runs_since_wait += 1
        if self.pinned == WAIT and self.runs_since_wait >= UNPIN_RUNS:
            self.pinned, self.blocked, self.blocked_waiting = "", 0.0, 0.0
        self.add_run(seconds, waited)

    def add_child_run(self, seconds: float, cpu: float, blocked: float) -> None:
        """Record a run in a child. There, waits inside C look like any other, so they keep their earlier share."""
        if self.pinned == WAIT:
            blocked = max(blocked, seconds * (1 - self.waited / self.seconds) if self.seconds else seconds)
        self.add_run(seconds, seconds - max(blocked, cpu), blocked)

    def add_run(self, seconds: float, waited: float, blocked: float = 0.0) -> None:
        """Record a finished run. ``blocked`` is what ``add_block`` has not recorded already."""
        weight = 0.2 if self.seconds else 1.0
        self.seconds += weight * (seconds - self.seconds)
        self.waited += weight * (max(0.0, waited) - self.waited)
        self.runs = self.runs * (1 - 1 / WINDOW) + 1
        self.blocked = self.blocked * (1 - 1 / WINDOW) + min(blocked, MAX_BLOCK)
        self.blocked_waiting *= 1 - 1 / WINDOW
        if self.mode == AUTO and self.mean_blocked < LIGHT and not (self.pinned or self.uses):
            self.moved = False
            if self.mean_blocked < LIGHT / 100:
                self.blocked = 0.0

    def needs_child(self, children: int) -> bool:
        """Return whether its tasks should wait for one of ``children`` child processes rather than run in the worker.

        Moving a name must not lower its throughput. The worker can run 1 / blocked tasks a second, and the children
        ``children`` / (blocked + waited).
        """
        blocked = self.mean_blocked
        always = self.mode == PROCESS or self.needs_own_process
        return self.moved and (always or blocked * children >= blocked + self.waited)

    def reason(self) -> str:
        """Say why its tasks run in child processes."""
        if self.mode == PROCESS:
            return "isolation = process"
        if self.uses:
            return f"its code uses {self.uses}"
        if self.pinned:
            return PINS[self.pinned]
        if self.spread and not self.moved:
            return "it mostly computes, and its backlog needs more than one core"
        return f"its average run keeps other tasks from running for {self.mean_blocked * 1000:.0f} ms"


class ProfileFile:
    """Remembers the profiles of ``auto`` tasks across restarts. Workers of the same app share the file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._warned = False

    def load(self, modes: Mapping[str, str], uses: Mapping[str, str] | None = None) -> dict[str, Profile]:
        """Return a profile for each task that may run in a child. ``uses`` comes from ``process_uses``."""
        profiles = {name: Profile(name, mode) for name, mode in modes.items() if mode != GREEN}
        saved = self._read()
        for name, profile in profiles.items():
            if profile.mode == PROCESS:
                profile.moved, profile.known, profile.announced = True, True, (True, "")
            elif uses and uses.get(name):
                profile.moved, profile.known, profile.uses = True, True, uses[name]
            elif name in saved:
                for key in SAVED:
                    setattr(profile, key, saved[name][key])
                profile.moved, profile.known = bool(profile.moved), True
                if (cause := str(saved[name].get("pinned"))) in PINS:
                    profile.pin(cause)
        return profiles

    def save(self, changed: Mapping[str, Profile]) -> None:
        """Write these profiles, and keep the others that the file has."""
        rows = self._read()
        for name, profile in changed.items():
            if not profile.uses:
                pinned = profile.pinned or rows.get(name, {}).get("pinned", "")
                rows[name] = {key: getattr(profile, key) for key in SAVED} | {"pinned": pinned}
        temporary = self._path.with_suffix(f".{os.getpid()}.tmp")
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary.write_text(json.dumps(rows))
            temporary.replace(self._path)
        except OSError as exc:
            if not self._warned:
                logger.info("Cannot save which tasks block, so it will be learned again after a restart: %s", exc)
            self._warned = True

    def _read(self) -> dict[str, dict[str, Any]]:
        try:
            rows = json.loads(self._path.read_text()).items()
            return {name: row for name, row in rows if all(0 <= row[key] < math.inf for key in SAVED)}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as exc:
            logger.debug("Ignoring %s, so which tasks block is learned again: %r", self._path, exc)
            return {}
