"""What the supervisor can tell of its workers at once, without asking them: their last reports, and what they have
measured. All of it is bounded, however many tasks, queues and processes there are.

Everything here is called in the thread of the HTTP server, and only reads what the supervisor's loop writes.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import greenworker
from greenworker.protocol.metrics import TaskNumbers, added_up, quantiles
from greenworker.service.ipc import REPORT_INTERVAL
from greenworker.supervisor.web.totals import POINT_INTERVAL

if TYPE_CHECKING:
    from greenworker.supervisor.child import Child
    from greenworker.supervisor.supervisor import Supervisor
    from greenworker.supervisor.web.totals import Totals

SILENT = 2.5 * REPORT_INTERVAL  # after that, a worker counts as blocked, even if it could not say by what
LONG_BLOCK = 10.0  # seconds from which on a blocked worker is not ready
STILL = 10.0  # seconds in which the supervisor's loop must have turned, or it does not live
QUANTILES = {"p50": 0.5, "p95": 0.95, "p99": 0.99}
MOST_QUEUES = 500
NOTHING = TaskNumbers(added_up(()))


class Overview:
    """``backlog``: what waits in the queues, as one of the workers has found out last (WorkerInspector), and
    ``backlog_fault`` why none could.
    """

    def __init__(self, supervisor: Supervisor, totals: Totals) -> None:
        self.totals = totals
        self.backlog: Mapping[str, Mapping[str, Any]] = {}
        self.backlog_fault = ""
        self._supervisor = supervisor
        self._started_at = time.time()
        self._kept: tuple[list[dict[str, Any]], dict[str, Any]] = ([], {})  # see ``_of_tasks``
        self._kept_for: object = None

    @property
    def workers(self) -> Sequence[Child]:
        """Those that run now."""
        return self._supervisor.workers

    def responsive(self) -> list[Child]:
        """Those that can answer."""
        return [child for child in self.workers if child.measured and not blocked_for(child)]

    @property
    def ends(self) -> int:
        """How many workers have ended."""
        return self._supervisor.ends

    @property
    def waiting(self) -> int | None:
        """How many messages are in all queues together; None if that is not known."""
        depths = self.backlog.get("depths")
        return sum(depths.values()) if depths else None

    def why_dead(self) -> str:
        """Why the supervisor itself cannot do its work; empty if it can."""
        still = time.monotonic() - self._supervisor.turned_at
        return f"the supervisor's loop has stood still for {still:.0f} s" if still > STILL else ""

    def why_not_ready(self) -> str:
        """Why no worker takes tasks; empty if one does."""
        reasons = []
        for child in self.workers:
            reason = _why_not_ready(child)
            if not reason:
                return self.why_dead()
            reasons.append(f"{name_of(child)}: {reason}")
        return "; ".join(reasons) or "no worker runs"

    def status(self, detailed: bool) -> dict[str, Any]:
        """The answer to /status."""
        workers = sorted(self.workers, key=lambda child: (len(name_of(child)), name_of(child)))  # shop, shop-2, shop-10
        why = self.why_not_ready()
        measured = [child.measured for child in workers]
        running: Counter[str] = Counter()
        for each in measured:
            running.update(each.get("running", {}))
        tasks, together = self._of_tasks(dict(running))
        queues = self.queues()
        return {
            "name": name_of(workers[0]) if workers else "",
            "version": greenworker.__version__,
            "time": time.time(),
            "started_at": self._started_at,
            "state": self._state(why),
            "why": why,
            "detailed": detailed,
            "may_change": detailed,
            "totals": {
                "running": sum(child.report.running for child in workers),
                "slots": sum(each.get("slots", 0) for each in measured),
                "prefetched": sum(each.get("prefetched", 0) for each in measured),
                "results_waiting": sum(each.get("results_waiting", 0) for each in measured),
                **together,
            },
            "processes": [self.process(child) for child in workers],
            "tasks": tasks,
            "failures": [
                {
                    "exception": exception,
                    "task": task,
                    "count": found.count,
                    "last_at": found.last_at,
                    **({"text": found.text} if detailed else {}),
                }
                for (exception, task), found in sorted(self.totals.failures.items(), key=lambda item: -item[1].last_at)
            ],
            "queues": queues[:MOST_QUEUES],
            "queues_fault": self.backlog_fault if detailed or not self.backlog_fault else "the log says why",
            "dead": [{"queue": queue, "count": count} for queue, count in self.backlog.get("dead", {}).items()],
            "more": {"queues": max(0, len(queues) - MOST_QUEUES)},
        }

    def history(self) -> dict[str, Any]:
        """The answer to /history."""
        return {"interval": POINT_INTERVAL, "points": [asdict(point) for point in list(self.totals.history)]}

    def _of_tasks(self, running: Mapping[str, int]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
        """Each task that has run or runs, with the times of the last minute; and the same of all together.

        For 200 tasks that takes 5 ms, so it is kept until one has begun or ended.
        """
        state = self.totals.version, running
        if state != self._kept_for:
            ever = {name: TaskNumbers(numbers) for name, numbers in list(self.totals.tasks.items())}
            lately = self.totals.lately()
            tasks = [
                _task(name, ever.get(name, NOTHING), lately.get(name, NOTHING), running.get(name, 0))
                for name in {**ever, **running}
            ]
            recent = TaskNumbers(added_up(each.numbers for each in lately.values()))
            sums = {key: sum(task[key] for task in tasks) for key in ("started", "succeeded", "failed", "retried")}
            self._kept = tasks, {**sums, "run": _quantiles(recent.run), "wait": _quantiles(recent.wait)}
            self._kept_for = state
        return self._kept

    def queues(self) -> list[dict[str, Any]]:
        """The queues that any worker has."""
        paused: dict[str, str | None] = {}
        for child in self.workers:
            paused.update(child.measured.get("queues", {}))
        depths, ages = self.backlog.get("depths", {}), self.backlog.get("ages", {})
        return [
            {"name": name, "depth": depths.get(name), "oldest_age": ages.get(name), "paused_since": since}
            for name, since in paused.items()
        ]

    def process(self, child: Child) -> dict[str, Any]:
        """One worker process."""
        now, report, measured = time.monotonic(), child.report, child.measured
        renewals, last_end = self._supervisor.history(child)
        return {
            "number": child.number,
            "name": name_of(child),
            "pid": child.pid,
            "state": _state_of(child),
            "idle_because": measured.get("idle_because", ""),
            "running": report.running,
            "slots": measured.get("slots"),
            "prefetched": measured.get("prefetched"),
            "started": report.started,
            "late": report.late,
            "blocked_for": blocked_for(child),
            "blocked_by": child.blocked and {key: child.blocked[key] for key in ("id", "name")},
            "silent_for": round(now - child.reported_at, 1),
            "memory_bytes": child.memory(),
            "cpu_seconds": child.processor_time(),
            "started_at": time.time() - (now - child.started_at),
            "renewals": renewals,
            "last_end": last_end,
        }

    def _state(self, why: str) -> str:
        told = self._supervisor.told
        if told.ending:
            return "ending"
        if told.reloading:
            return "reloading"
        return "starting" if why else "ready"


def _task(name: str, ever: TaskNumbers, recent: TaskNumbers, running: int) -> dict[str, Any]:
    outcomes = ever.outcomes
    return {
        "name": name,
        "started": sum(outcomes.values()) - outcomes["revoked"] + running,
        "succeeded": outcomes["succeeded"],
        "failed": outcomes["failed"],
        "retried": outcomes["retried"],
        "running": running,
        "lately": {"ended": int(sum(recent.run)), "failed": recent.outcomes["failed"]},
        "run": _quantiles(recent.run),
        "wait": _quantiles(recent.wait),
    }


def name_of(child: Child) -> str:
    """Its node's name, or its process until it has told that."""
    return str(child.measured.get("node", child))


def blocked_for(child: Child) -> float:
    """Seconds for which nothing has run in it; 0 if all is well, or it has not begun yet."""
    silent = time.monotonic() - child.reported_at
    return round(silent, 1) if child.report.ready and (child.blocked or silent > SILENT) else 0.0


def _state_of(child: Child) -> str:
    report = child.report
    if report.ending or child.told:
        return "ending"
    return "reloading" if report.reloading else "ready" if report.ready else "starting"


def _why_not_ready(child: Child) -> str:
    if not child.report.ready:
        return f"it is {_state_of(child)}"
    if blocked_for(child) > LONG_BLOCK:
        by = f" by {child.blocked['name'] or 'code that is no task'}" if child.blocked else ""
        return f"it has been blocked for {blocked_for(child):.0f} s{by}"
    return str(child.measured.get("idle_because", ""))


def _quantiles(histogram: Sequence[float]) -> dict[str, float | None]:
    times = quantiles(histogram, QUANTILES.values())
    if times is None:
        return dict.fromkeys(QUANTILES)
    return {name: round(seconds, 4) for name, seconds in zip(QUANTILES, times, strict=True)}
