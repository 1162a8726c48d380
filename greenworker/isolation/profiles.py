"""What is known about each task name: its isolation setting, how much it blocks, and so where it runs."""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from greenworker.app.app import App
from greenworker.app.send.routes import find_section
from greenworker.base.units import DAY, HOUR
from greenworker.green.fork_watch import FORK, TERMINAL
from greenworker.isolation.process_use import process_use
from greenworker.isolation.trial import ChildTrial, FailureHistory
from greenworker.settings.named import AUTO, GREEN, PROCESS
from greenworker.sharing.hazards import Hazard

logger = logging.getLogger(__name__)

WINDOW = 50  # runs that the mean blocking time covers, roughly
# Seconds of blocking in the average run. A name moves to child processes above the first, and back below the second.
HEAVY, LIGHT = 0.01, 0.003
RUN_WEIGHT = 0.2  # of the latest run, in a moving average
MIN_RUNS = 10  # a new name counts as having run this often, because a first run also connects and fills caches
MAX_BLOCK = 1.0  # seconds that one block counts for at most, so that one accident is soon forgotten
LONG_BLOCK = 2.0  # seconds; a run that blocks for longer is not given a second chance
WAITING_RUNS = 3  # that must have waited inside C. On a busy machine, a wait for the GIL or the kernel looks the same
MIN_WAIT_PIN = HOUR
WAIT_PIN_FACTOR = 10_000  # times a run's block, since learning it again costs a few of those
RETRIAL_INTERVAL = 7 * DAY  # for a name that fails or leaks in the worker, or has used gevent
UNPIN_RUNS = 4 * WINDOW  # runs in the worker without a wait inside C, which show that the earlier waits were accidents
SAVED = ("moved", "runs", "blocked", "waited", "seconds", "load")
SAVED_PIN = ("pinned", "pinned_at", "evidence", "hazard")
WAIT, SHARED_STATE = "wait", "shared state"
FAILURES = "failures"
LEAK = "leak"
OVERRULE = "To keep it in the worker, set isolation = green for it"
OVERRULE_IF_SAFE = "Only once you have removed that cause, set isolation = green for it"
# Causes that keep a name in child processes, because a child cannot see them end
PINS = {
    FORK: "a run has forked or used multiprocessing",
    TERMINAL: "a run has opened a pseudo-terminal",
    SHARED_STATE: "concurrent runs overwrite shared state, or take turns with it",
    WAIT: "it has waited inside a C library",
    FAILURES: "it fails in a shared process",
    LEAK: "its runs have made the worker grow",
}


def isolation_modes(app: App) -> dict[str, str]:
    """Return the isolation of each task, by name. Celery's built-in tasks follow the project's."""
    modes = {}
    for task in app.tasks.values():
        section = find_section(app.settings.tasks, task.name)
        modes[task.name] = (section and section.isolation) or task.isolation
    own = {mode for name, mode in modes.items() if not name.startswith("celery.")}
    return modes | {name: PROCESS if own == {PROCESS} else GREEN for name in modes if name.startswith("celery.")}


def has_own_isolation(app: App, name: str) -> bool:
    """Return whether a section or a Celery task's option sets the task's isolation, or it differs from the default."""
    task, section = app.tasks[name], find_section(app.settings.tasks, name)
    has_option = hasattr(getattr(task, "celery", None), "isolation") or task.isolation != app.settings.task.isolation
    return has_option or bool(section and section.isolation)


def process_uses(app: App, modes: Mapping[str, str]) -> dict[str, str]:
    """Return what each ``auto`` task visibly starts processes with, or "", by name."""
    return {task.name: process_use(task) for task in app.tasks.values() if modes.get(task.name) == AUTO}


def blocks_heavily(seconds: float, runs: float) -> bool:
    """Return whether a name belongs in children if its ``runs`` have blocked for ``seconds``, not counting one run."""
    return seconds >= HEAVY * max(runs, MIN_RUNS)


class Hang(NamedTuple):
    """A run in the worker that has not ended by itself."""

    task_id: str
    line: str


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
    needs_sample: bool = False  # a few runs in a child must show whether to spread it
    known: bool = False  # a run has been seen, so ``moved`` means something
    runs: float = 0.0
    blocked: float = 0.0
    waited: float = 0.0
    seconds: float = 0.0
    load: float = 1.0
    computed: float | None = None  # the CPU time of a run in a child, likewise; only for reports, like the next
    child_runs: int = 0
    announced: tuple[bool, str] = False, ""  # ``moved`` and ``pinned``, as last logged
    blocked_waiting: float = 0.0  # the part of ``blocked`` that was spent waiting inside C
    waiting_runs: set[float] = field(default_factory=set)  # the first few runs that did so
    first_blocking_run: float | None = None
    first_blocked: float = 0.0  # the part of ``blocked`` from that run, which may only have loaded a library
    runs_since_wait: int = 0  # in the worker
    pinned: str = ""  # a key of PINS
    uses: str = ""  # see ``process_use``; not saved, so that it follows the code
    pinned_at: float = 0.0  # the Unix time at which ``pinned`` was last set or cleared
    evidence: str = ""  # for ``pinned``
    hazard: Hazard | None = None  # likewise; the pin lapses when its function changes
    started: int = 0  # runs since the worker's start, like the next
    ended: int = 0
    green_running: int = 0  # without those that hang
    failures: FailureHistory = field(default_factory=FailureHistory)
    trial: ChildTrial | None = None
    hang: Hang | None = None  # the last, unless a run has hung in a child since
    uses_gevent: bool = False  # or eventlet. Nothing moves it, because children are not patched
    gevent_seen_at: float = 0.0  # a Unix time

    @property
    def is_announced(self) -> bool:
        """Whether the log is up to date on where it runs."""
        return self.announced == (self.moved, self.pinned)

    @property
    def needs_own_process(self) -> bool:
        """Whether it needs a process to itself, however little it blocks."""
        return bool(self.uses) or self.pinned not in ("", WAIT)

    @property
    def only_computes(self) -> bool:
        """Whether it runs in children only because of its CPU time, and not for its safety or a setting."""
        return (self.moved or self.spread) and self.mode == AUTO and not (self.pinned or self.uses)

    def pin(self, cause: str, evidence: str = "", hazard: Hazard | None = None) -> None:
        """Move the name until ``pin_expires_at``. ``cause`` is a key of PINS."""
        if self.uses_gevent:
            return
        self.moved = True
        if not self.needs_own_process:
            self.pinned = cause
            self.pinned_at = time.time()
            self.evidence = evidence
            self.hazard = hazard

    def unpin(self) -> None:
        """Move the name back, and forget its blocks."""
        self.moved = False
        self.pinned = self.evidence = ""
        self.hazard = None
        self.pinned_at = time.time()
        self.blocked = self.blocked_waiting = 0.0

    def keep_patched(self, seen_at: float) -> None:
        """Keep the name in the worker, because a run has used gevent or eventlet at this Unix time."""
        self.unpin()
        self.uses_gevent = True
        self.gevent_seen_at = seen_at
        self.known = True
        self.spread = self.needs_sample = False
        self.trial = None
        self.announced = False, ""

    @property
    def pin_expires_at(self) -> float:
        """The Unix time at which the name gets another chance in the worker."""
        if self.pinned == WAIT:
            return self.pinned_at + max(MIN_WAIT_PIN, WAIT_PIN_FACTOR * (self.seconds - self.waited))
        if self.pinned in (FAILURES, LEAK):
            return self.pinned_at + RETRIAL_INTERVAL
        return math.inf

    @property
    def mean_blocked(self) -> float:
        """The seconds for which the average run blocks."""
        return self.blocked / max(self.runs, 1.0)

    def add_block(self, seconds: float, run: float, *, waits: bool = False) -> None:
        """Record that a run in the worker has blocked. ``run`` identifies it."""
        if self.uses_gevent:
            return
        if not self.blocked:
            self.blocked_waiting = self.first_blocked = 0.0
            self.waiting_runs.clear()
            self.first_blocking_run = run
            self.runs = min(self.ended, WINDOW)  # runs that do not block are not tracked
        counted = min(seconds, MAX_BLOCK)
        self.blocked += counted
        if run == self.first_blocking_run:
            self.first_blocked += counted
        if waits:
            self.blocked_waiting += counted
            self.runs_since_wait = 0
            if len(self.waiting_runs) < WAITING_RUNS:
                self.waiting_runs.add(run)
        is_long = max(seconds, self.first_blocked) >= LONG_BLOCK
        is_heavy = blocks_heavily(self.blocked - self.first_blocked, self.runs + 1)
        mostly_waits = self.blocked_waiting > self.blocked / 2
        has_waited_often = len(self.waiting_runs) + is_long >= WAITING_RUNS  # a long wait counts twice
        if is_heavy and mostly_waits and has_waited_often:
            self.pin(WAIT)
        elif is_long or (is_heavy and not mostly_waits):
            self.moved = True

    def add_green_run(self, seconds: float, waited: float) -> None:
        """Record a run in the worker. A moved name has those if it blocks too little to wait for a child."""
        self.runs_since_wait += 1
        if self.pinned == WAIT and self.runs_since_wait >= UNPIN_RUNS:
            self.unpin()
        self.add_run(seconds, waited)

    def add_cpu_time(self, seconds: float) -> None:
        self.computed = seconds if self.computed is None else self.computed + RUN_WEIGHT * (seconds - self.computed)

    def add_child_run(self, seconds: float, cpu: float, blocked: float) -> None:
        """Record a run in a child. There, waits inside C look like any other, so they keep their earlier share."""
        if self.pinned == WAIT:
            blocked = max(blocked, seconds * (1 - self.waited / self.seconds) if self.seconds else seconds)
        self.add_run(seconds, seconds - max(blocked, cpu), blocked)

    def add_run(self, seconds: float, waited: float, blocked: float = 0.0) -> None:
        """Record a finished run. ``blocked`` is what ``add_block`` has not recorded already."""
        weight = RUN_WEIGHT if self.seconds else 1.0
        self.seconds += weight * (seconds - self.seconds)
        self.waited += weight * (max(0.0, waited) - self.waited)
        self.runs = self.runs * (1 - 1 / WINDOW) + 1
        self.blocked = self.blocked * (1 - 1 / WINDOW) + min(blocked, MAX_BLOCK)
        self.blocked_waiting *= 1 - 1 / WINDOW
        self.first_blocked *= 1 - 1 / WINDOW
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
        if self.evidence:
            return f"{PINS[self.pinned]} ({self.evidence})"
        if self.pinned:
            return PINS[self.pinned]
        if self.spread and not self.moved:
            return "its backlog needs more than one core"
        at_least = self.mean_blocked * 1000  # a block counts for MAX_BLOCK at most
        return f"its average run keeps other tasks from running for {at_least:.0f} ms or more"


def _has_lapsed(row: Mapping[str, Any]) -> bool:
    """Return whether a saved move for shared state no longer holds.

    Its function may have changed. And up to 0.6.0, a write to ``self`` moved a name, without evidence.
    """
    if row.get("pinned") != SHARED_STATE:
        return False
    return _current_hazard(row) is None if row.get("hazard") else not row.get("evidence")


def _current_hazard(row: Mapping[str, Any]) -> Hazard | None:
    try:
        hazard = Hazard(*row["hazard"])._replace(needs_restart=False)
        return hazard.in_current_code() if row["pinned"] == SHARED_STATE else None
    except (KeyError, TypeError, AttributeError):  # it has none, or one that is damaged
        return None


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
            elif name in saved and _has_lapsed(saved[name]):
                profile.unpin()  # which is newer than the file's pin
            elif name in saved:
                for key in SAVED:
                    setattr(profile, key, saved[name][key])
                profile.moved, profile.known = bool(profile.moved), True
                if (cause := str(saved[name].get("pinned"))) in PINS:
                    hazard = _current_hazard(saved[name])
                    profile.pin(cause, hazard.evidence if hazard else str(saved[name].get("evidence", "")), hazard)
                    profile.pinned_at = saved[name]["pinned_at"] or profile.pinned_at
                if time.time() < saved[name]["gevent_seen_at"] + RETRIAL_INTERVAL:
                    profile.keep_patched(saved[name]["gevent_seen_at"])
                if not profile.moved:  # or the slow first runs of several workers would add up
                    profile.blocked = 0.0
        return profiles

    def save(self, changed: Mapping[str, Profile]) -> None:
        """Write these profiles, and keep the others that the file has."""
        rows = self._read()
        for name, profile in changed.items():
            if not profile.uses:
                row = rows.setdefault(name, {})
                has_newer_pin = profile.pinned_at > row.get("pinned_at", 0.0)
                keys = SAVED + SAVED_PIN if has_newer_pin else SAVED
                row.update({key: getattr(profile, key) for key in keys})
                row["gevent_seen_at"] = max(profile.gevent_seen_at, row.get("gevent_seen_at", 0.0))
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
            dates = {"pinned_at": 0.0, "gevent_seen_at": 0.0}  # older versions did not save these
            dated = {name: dates | row for name, row in rows}
            numbers = (*SAVED, *dates)
            return {name: row for name, row in dated.items() if all(0 <= row[key] < math.inf for key in numbers)}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as exc:
            logger.debug("Ignoring %s, so which tasks block is learned again: %r", self._path, exc)
            return {}
