"""Collects an app's periodic tasks from INI files and code, and computes which are due.

It uses neither a clock nor a broker, except that a PolledSchedule may use anything.

Invariants:

* Each due time is handled once and in order, whichever node computes it.
* After a short gap, such as a failover to another node, every missed run is sent. After a longer gap only the last one
  is, so that an hour of downtime does not send sixty runs of a once-a-minute task.
"""

from __future__ import annotations

import difflib
import functools
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from greenworker.app.app import App
from greenworker.app.periodic import PeriodicTask, ProjectScheduler
from greenworker.app.signature import Signature
from greenworker.base.records import record
from greenworker.broker.beat import Progress
from greenworker.schedules import PolledSchedule, Unusable, latest, time_zone

logger = logging.getLogger(__name__)

TYPO_SIMILARITY = 0.8  # difflib ratio above which a task name is a likely typo; otherwise another app may define it
CLOCK_TOLERANCE = timedelta(minutes=1)  # allowed clock skew between nodes
POLL_RETRY_DELAY = 5  # seconds until a PolledSchedule that raised is asked again
MAX_POLL_INTERVAL = 10**9  # seconds; a schedule may answer with infinity


def periodic_tasks(app: App, now: datetime) -> tuple[list[PeriodicTask], list[str]]:
    """Return the periodic tasks of ``app`` and a message for each problem found.

    If two tasks have the same name, the INI file wins over code, and otherwise the first definition wins.
    """
    zone = time_zone(app.settings.beat.timezone)
    found: dict[str, PeriodicTask] = {}
    problems = []
    for task in (*_from_settings(app), *app.periodic_tasks):
        first = found.setdefault(task.name, task)
        if first != task:  # they are equal if a module was imported twice
            problems.append(
                f"Two periodic tasks are named {task.name!r}: the one at {first.location} is sent, the one at "
                f"{task.location} is not; rename one of them"
            )
    for task in list(found.values()):
        if isinstance(task.schedule, Unusable):
            problems.append(f"Periodic task {task.name!r} ({task.location}) is not sent: {task.schedule.reason}")
            del found[task.name]
            continue
        if isinstance(task, ProjectScheduler):
            continue
        if not isinstance(task.schedule, PolledSchedule) and task.schedule.after(now, zone) is None:
            problems.append(
                f"Periodic task {task.name!r} ({task.location}) will never be due: no day matches {task.schedule}; fix "
                "its schedule"
            )
        called = task.call.task
        suggestions = (
            [] if called in app.tasks else difflib.get_close_matches(called, app.tasks, n=1, cutoff=TYPO_SIMILARITY)
        )
        if suggestions:
            problems.append(
                f"Periodic task {task.name!r} ({task.location}) calls {called!r}, which {app.name} does "
                f"not have; did you mean {suggestions[0]!r}?"
            )
    return list(found.values()), problems


def _from_settings(app: App) -> Iterator[PeriodicTask]:
    for name, section in app.periodic_settings.items():
        if section.task is None or section.schedule is None:  # setting both to empty disables the task
            continue
        options = {"queue": section.queue, "priority": section.priority, "expires": section.expires}
        call = Signature(
            section.task,
            section.args,
            section.kwargs,
            {option: value for option, value in options.items() if value is not None},
            app=app,
        )
        location = str(app.settings.origin(f"beat {name}", "schedule"))
        yield PeriodicTask(name, call, section.schedule, location, section.catch_up_limit)


@record
class Due:
    """The runs of a periodic task that are due now.

    ``times``: the due times to send, oldest first; empty if all are too late. ``progress``: the task's progress
    afterwards.
    """

    task: PeriodicTask
    times: Sequence[datetime]
    progress: Progress


class Timetable:
    """Computes the due times of ``tasks``, which may be reassigned. Not thread-safe."""

    def __init__(
        self,
        tasks: Sequence[PeriodicTask],
        zone: str,
        takeover: timedelta,
        saved_runs: Callable[[], Mapping[str, datetime]] = dict,
    ) -> None:
        """``takeover`` is the longest gap after which all missed runs are still sent.

        ``saved_runs`` is App.saved_periodic_runs.
        """
        self.tasks = tasks
        self._saved_runs = functools.cache(saved_runs)
        self._zone_name = zone
        self._zone = time_zone(zone)
        self._takeover = takeover
        self._next: dict[str, tuple[Progress, datetime | None]] = {}  # cache: progress and its next due time
        self._failed: set[str] = set()  # tasks whose schedule raised when asked for the next due time
        self._poll_at: dict[str, datetime] = {}  # when each PolledSchedule wants to be asked again
        self._unsent: dict[str, tuple[Progress, Due]] = {}  # its last due run, which is sent once the progress changes

    def begin(self, progress: Mapping[str, Progress], now: datetime) -> dict[str, Progress]:
        """Return ``progress`` for the current tasks. A task that is new or has a new schedule starts from now.

        So does a task whose last due time is in the future because the clock was set back: waiting for it could take
        years. A task that Celery's beat has sent until now starts from its last run.
        """
        return {task.name: self._begin(task, progress.get(task.name), now) for task in self.tasks}

    def _begin(self, task: PeriodicTask, known: Progress | None, now: datetime) -> Progress:
        schedule = f"{task.schedule} {self._zone_name}"
        fresh = Progress(int(now.timestamp()), known.sent if known is not None else 0, schedule)
        if known is None:
            last_run = min(self._saved_runs().get(task.name, now), now)
            return replace(fresh, done=int(last_run.timestamp()))
        if known.schedule != schedule:
            return fresh
        ahead = _from_timestamp(known.done) - now
        if ahead <= CLOCK_TOLERANCE:
            return known
        logger.warning(
            "Periodic task %s: its last run, %s, is %s in the future. Was the clock set back? Continuing from now.",
            task.name,
            _from_timestamp(known.done).isoformat(),
            timedelta(seconds=int(ahead.total_seconds())),
        )
        self._poll_at.pop(task.name, None)
        return fresh

    def due(self, progress: Mapping[str, Progress], now: datetime) -> Iterator[Due]:
        """Yield everything that is due. ``progress`` is the result of ``begin``, kept up to date by the caller."""
        for task in self.tasks:
            known = progress[task.name]
            first = self.next_time(task, known)
            if first is None or first > now:
                continue
            if not isinstance(task.schedule, PolledSchedule):
                yield self._due(task, known, first, now)
            elif self._is_unsent(task, known) or self._poll(task, task.schedule, known, now):
                yield self._unsent[task.name][1]

    def _is_unsent(self, task: PeriodicTask, known: Progress) -> bool:
        return task.name in self._unsent and self._unsent[task.name][0] == known

    def _poll(self, task: PeriodicTask, schedule: PolledSchedule, known: Progress, now: datetime) -> bool:
        """Ask whether the task is due. Calls fall on whole seconds, because the time of its last run is stored so."""
        second = int(now.timestamp())
        try:
            due, wait = schedule.poll(_from_timestamp(known.done))
            self._poll_at[task.name] = _from_timestamp(second + max(1, math.ceil(min(wait, MAX_POLL_INTERVAL))))
        except Exception:  # for example, the project's database is down; the other tasks must continue
            self._poll_at[task.name] = _from_timestamp(second + POLL_RETRY_DELAY)
            self._log_failure(task)
            return False
        self._failed.discard(task.name)
        if due:
            at = second + (second == known.sent)  # after a takeover; two runs in one second would have the same id
            self._unsent[task.name] = known, Due(task, [_from_timestamp(at)], replace(known, done=at, sent=at))
        return due

    def _log_failure(self, task: PeriodicTask) -> None:
        if task.name not in self._failed:
            logger.exception("Periodic task %s: cannot compute the next due time; will retry", task.name)
        self._failed.add(task.name)

    def next_time(self, task: PeriodicTask, known: Progress) -> datetime | None:
        """Return the task's next due time, or None if there is none or its schedule raised (retried on each call).

        For a PolledSchedule, this is when to ask it.
        """
        if isinstance(task.schedule, PolledSchedule):
            at_once = _from_timestamp(0)
            return at_once if self._is_unsent(task, known) else self._poll_at.get(task.name, at_once)
        cached = self._next.get(task.name)
        if cached is None or cached[0] != known:
            try:
                cached = known, task.schedule.after(_from_timestamp(known.done), self._zone)
            except Exception:  # the schedule may be user code; the other tasks must continue
                self._log_failure(task)
                return None
            self._next[task.name] = cached
            self._failed.discard(task.name)
        return cached[1]

    def _due(self, task: PeriodicTask, known: Progress, first: datetime, now: datetime) -> Due:
        if now - first <= self._takeover:
            times = [first]
            while (later := task.schedule.after(times[-1], self._zone)) is not None and later <= now:
                times.append(later)
        else:
            last = latest(task.schedule, _from_timestamp(known.done), now, self._zone) or first
            times = [last]
            logger.warning(
                "Periodic task %s was due at %s, but beat was not running or the clock jumped. Sending it once, for %s",
                task.name,
                first.isoformat(),
                last.isoformat(),
            )
        progress = replace(known, done=int(times[-1].timestamp()))
        limit = task.catch_up_limit
        in_time = [due for due in times if limit is None or (now - due).total_seconds() <= limit]
        if len(in_time) < len(times):
            logger.warning(
                "Periodic task %s: skipped %d run(s) due up to %s, later than its catch_up_limit of %g s",
                task.name,
                len(times) - len(in_time),
                times[len(times) - len(in_time) - 1].isoformat(),
                limit,
            )
        if in_time:
            progress = replace(progress, sent=progress.done)
        return Due(task, in_time, progress)


def _from_timestamp(seconds: int) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
