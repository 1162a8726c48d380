"""Collects the periodic tasks of an App, from INI files and its code, and works out which are due from their progress
and the time. It has no clock and uses no broker.

Rules this file keeps:

* Each due time is handled once, in order, whichever node works it out.
* After a short pause, such as when another node takes over, everything that was due in it is sent. After a longer pause
  only the last due time is sent: nobody wants sixty tasks at once that should have run every minute.
"""

from __future__ import annotations

import difflib
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from greenworker.app.app import App
from greenworker.app.periodic import PeriodicTask
from greenworker.app.signature import Signature
from greenworker.base.records import record
from greenworker.broker.beat import Progress
from greenworker.schedules import Unusable, latest, time_zone

logger = logging.getLogger(__name__)

MISSPELT = 0.8  # so similar (difflib's ratio) is a name to that of a task that was meant; else another app may have it
CLOCK_TOLERANCE = timedelta(minutes=1)  # by which the clocks of two nodes may differ


def periodic_tasks(app: App, now: datetime) -> tuple[list[PeriodicTask], list[str]]:
    """The periodic tasks of ``app``, and a sentence for each problem with them.

    If two tasks have the same name, the one in the INI file is sent, or the first one if both are in code.
    """
    zone = time_zone(app.settings.beat.timezone)
    found: dict[str, PeriodicTask] = {}
    problems = []
    for task in (*_of_settings(app), *app.periodic_tasks):
        first = found.setdefault(task.name, task)
        if first != task:  # they are equal if a module was imported twice
            problems.append(
                f"Two periodic tasks are named {task.name!r}: that of {first.place} is sent, that of {task.place} is "
                "not; give one of them another name"
            )
    for task in list(found.values()):
        if isinstance(task.schedule, Unusable):
            problems.append(f"Periodic task {task.name!r} ({task.place}) is not sent: {task.schedule.reason}")
            del found[task.name]
            continue
        if task.schedule.after(now, zone) is None:
            problems.append(
                f"Periodic task {task.name!r} ({task.place}) will never be due: there is no day that {task.schedule} "
                "matches; mend its schedule"
            )
        called = task.call.task
        meant = [] if called in app.tasks else difflib.get_close_matches(called, app.tasks, n=1, cutoff=MISSPELT)
        if meant:
            problems.append(
                f"Periodic task {task.name!r} ({task.place}) calls {called!r}, which {app.name} does not have; did you "
                f"mean {meant[0]!r}?"
            )
    return list(found.values()), problems


def _of_settings(app: App) -> Iterator[PeriodicTask]:
    for name, given in app.periodic_settings.items():
        if given.task is None or given.schedule is None:  # both are empty, which switches the task off
            continue
        options = {"queue": given.queue, "priority": given.priority, "expires": given.expires}
        call = Signature(
            given.task,
            given.args,
            given.kwargs,
            {option: value for option, value in options.items() if value is not None},
            app=app,
        )
        place = str(app.settings.origin(f"beat {name}", "schedule"))
        yield PeriodicTask(name, call, given.schedule, place, given.catch_up_limit)


@record
class Due:
    """What is to be sent of a periodic task now.

    ``times``: the due times to send it for, the oldest first; empty if it is too late for all of them. ``progress`` is
    that of the task after this.
    """

    task: PeriodicTask
    times: Sequence[datetime]
    progress: Progress


class Timetable:
    """Used by one thread. ``tasks`` are the periodic tasks that it is about, and may be replaced."""

    def __init__(self, tasks: Sequence[PeriodicTask], zone: str, takeover: timedelta) -> None:
        """``takeover`` is the longest pause after which everything that was due in it is sent."""
        self.tasks = tasks
        self._zone_name = zone
        self._zone = time_zone(zone)
        self._takeover = takeover
        self._next: dict[str, tuple[Progress, datetime | None]] = {}  # cache: the next due time after a progress
        self._failed: set[str] = set()  # the tasks whose schedule could not tell the next due time

    def begin(self, progress: Mapping[str, Progress], now: datetime) -> dict[str, Progress]:
        """``progress``, for the tasks that exist. A task that is new or has a new schedule begins now.

        So does a task whose last due time lies in the future, because the clock was set back: to wait for that time
        could take years.
        """
        return {task.name: self._begin(task, progress.get(task.name), now) for task in self.tasks}

    def _begin(self, task: PeriodicTask, known: Progress | None, now: datetime) -> Progress:
        schedule = f"{task.schedule} {self._zone_name}"
        begun = Progress(int(now.timestamp()), known.sent if known is not None else 0, schedule)
        if known is None or known.schedule != schedule:
            return begun
        ahead = _moment(known.done) - now
        if ahead <= CLOCK_TOLERANCE:
            return known
        logger.warning(
            "Periodic task %s: its last time, %s, is %s ahead of the clock. Was that set back? It goes on from now.",
            task.name,
            _moment(known.done).isoformat(),
            timedelta(seconds=int(ahead.total_seconds())),
        )
        return begun

    def due(self, progress: Mapping[str, Progress], now: datetime) -> Iterator[Due]:
        """Everything that is due. ``progress`` is what ``begin`` has returned, updated since."""
        for task in self.tasks:
            known = progress[task.name]
            first = self.next_time(task, known)
            if first is not None and first <= now:
                yield self._due(task, known, first, now)

    def next_time(self, task: PeriodicTask, known: Progress) -> datetime | None:
        """When the task is due next; None: never, or its schedule fails, which is asked again at the next call."""
        cached = self._next.get(task.name)
        if cached is None or cached[0] != known:
            try:
                cached = known, task.schedule.after(_moment(known.done), self._zone)
            except Exception:  # it may be a class of the project's; the other tasks go on
                if task.name not in self._failed:
                    logger.exception("Periodic task %s: its schedule cannot tell when it is due; trying on", task.name)
                self._failed.add(task.name)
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
            last = latest(task.schedule, _moment(known.done), now, self._zone) or first
            times = [last]
            logger.warning(
                "Periodic task %s was due at %s; no beat ran then, or the clock was set. It is sent once, for %s",
                task.name,
                first.isoformat(),
                last.isoformat(),
            )
        progress = replace(known, done=int(times[-1].timestamp()))
        limit = task.catch_up_limit
        in_time = [due for due in times if limit is None or (now - due).total_seconds() <= limit]
        if len(in_time) < len(times):
            logger.warning(
                "Periodic task %s: %d due until %s not sent, later than its catch_up_limit of %g s",
                task.name,
                len(times) - len(in_time),
                times[len(times) - len(in_time) - 1].isoformat(),
                limit,
            )
        if in_time:
            progress = replace(progress, sent=progress.done)
        return Due(task, in_time, progress)


def _moment(seconds: int) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
