"""The beat scheduler: a thread that sends periodic tasks while it holds a lease, and otherwise stands by."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection, Iterator, Sequence
from contextvars import copy_context
from dataclasses import replace
from datetime import timedelta
from functools import partial

from greenworker.app.app import App
from greenworker.app.periodic import PeriodicTask, ProjectScheduler
from greenworker.app.send.messages import id_of
from greenworker.app.send.ordered import SideQueueMarks
from greenworker.app.send.publishers import signal_after, signal_before
from greenworker.app.send.unique import claim_in, publish_locked, release_lock
from greenworker.app.services import driver_for, publisher_options
from greenworker.base.clock import Clock
from greenworker.base.threads import LoopThread, Yielder
from greenworker.broker.beat import BeatOptions, BeatStore, Progress, Tick
from greenworker.broker.publisher import Outgoing
from greenworker.errors import AppError, BrokerError, GreenworkerError, PublishError, StateFolderError
from greenworker.settings.state import state_directory
from greenworker.worker.beat.delegation import SchedulerThread
from greenworker.worker.beat.leases import MAX_LEASES, UNKNOWN, Leases, NodeProfile
from greenworker.worker.beat.timetable import Due, Timetable, periodic_tasks

logger = logging.getLogger(__name__)

THREAD_NAME = "greenworker-beat"
TAKEOVER_LEASES = 3  # lease timeouts within which another node takes over, even on a busy machine
BATCH_SIZE = 100  # periodic tasks per batch; batches grow if there would be more than MAX_BATCHES
MAX_BATCHES = 10  # because on RabbitMQ each batch also carries the progress of all periodic tasks
MAX_LOGGED_NAMES = 20  # periodic tasks named in one log line
STOP_TIMEOUT = 5.0


def beat_store(app: App, *, create: bool = False, lease: int = 0) -> BeatStore:
    """Return the store for one of the app's beat leases and its progress (see worker/beat/leases).

    Raises BrokerError if the broker does not support beat.
    """
    settings = app.settings
    publishing = replace(publisher_options(settings), connections=1)
    name = f"{app.name}#{lease + 1}" if lease else app.name
    options = BeatOptions(name, settings.beat.lease_timeout, create, state_directory(settings))
    return driver_for(settings).beat_store(publishing, options)


def leases(app: App, first: BeatStore, tasks: Sequence[PeriodicTask], *, create: bool = False) -> Leases:
    """Return the leases under which ``tasks`` are sent. ``first`` is the store of lease 0."""
    project = "" if app.project is None else app.project.name
    destinations = {task.name: _destination(app, task) for task in tasks}
    profile = NodeProfile(project, destinations)
    return Leases(first, lambda lease: beat_store(app, create=create, lease=lease), tasks, profile)


def _destination(app: App, task: PeriodicTask) -> str:
    try:
        return task.destination(app)
    except Exception:  # a user's router may fail, which is logged when the task is due
        return UNKNOWN


class Scheduler:
    """Sends an app's periodic tasks unless other nodes do.

    ``leads`` is whether this node sends any, or None if unknown. The scheduler's thread writes it and any thread may
    read it. All other state belongs to the scheduler's thread.
    """

    def __init__(self, app: App, store: BeatStore, clock: Clock) -> None:
        self.leads: bool | None = None
        self._app = app
        self._marks = SideQueueMarks(lambda: app.limits)
        self._clock = clock
        beat = app.settings.beat
        self._interval = beat.lease_timeout / 3  # between attempts to renew or acquire the lease
        self.tasks, self._problems = periodic_tasks(app, clock.utcnow())
        self._leases = leases(app, store, self.tasks, create=True)
        takeover = timedelta(seconds=beat.lease_timeout * TAKEOVER_LEASES)
        self._timetable = Timetable(self.tasks, beat.timezone, takeover, app.saved_periodic_runs)
        self._progress: dict[str, Progress] = {}  # mirrors the store; empty while other nodes lead
        self._final = True  # see Leases.load_progress
        self._assignment: tuple[int | None, list[str]] = (None, [])  # the lease number and the tasks sent under it
        self._list_pending = False  # progress was loaded, but our task list is not written yet
        self._role = self._missing = ""  # as last logged
        self._errors: dict[str, str] = {}  # last error logged per periodic task; broker errors are under ""
        self._delegates = [SchedulerThread(task) for task in self.tasks if isinstance(task, ProjectScheduler)]
        self._thread = LoopThread(THREAD_NAME, partial(copy_context().run, self._run))  # such as Flask's, from imports

    def start(self) -> None:
        """Start the thread without waiting for the lease."""
        for problem in self._problems:
            logger.error("%s", problem)
        for key in () if self._delegates else ("scheduler", "max_interval"):
            if not self._app.settings.origin("beat", key).is_default:
                logger.warning(
                    "[beat] %s has no effect: greenworker's scheduler keeps its state on the broker or, if that cannot "
                    "hold it, in [worker] state_directory",
                    key,
                )
        if not self.tasks:
            logger.warning(
                "Beat has nothing to send: %s has no periodic tasks. Define them with [beat NAME] in the INI file or "
                "in code",
                self._app.name,
            )
        self._thread.start()

    def close(self) -> None:
        """Stop sending and let another node take over. Does not block."""
        self._thread.stop(0.0)

    def stop(self) -> None:
        """Like ``close``, but wait for the thread to exit. Idempotent."""
        if not self._thread.stop(STOP_TIMEOUT):
            logger.warning(
                "Beat is waiting for the broker and did not stop within %g s; continuing without it", STOP_TIMEOUT
            )

    def _run(self) -> None:
        while not self._thread.stopping:
            try:
                delay = self._run_once()
                self._recovered("")
            except (BrokerError, StateFolderError) as exc:
                self._log_error("", f"Beat cannot send periodic tasks and will keep retrying: {exc}")
                self._step_down()
                delay = self._interval
            except Exception:  # an error in one iteration, ours or the user's, must not stop the schedule
                logger.exception("Unexpected error in beat; continuing")
                self._step_down()
                delay = self._interval
            self._thread.pause(delay)
        self._step_down()

    def _step_down(self) -> None:
        self.leads = None
        self._delegate((), 0.0)  # first, so that the next node finds what the project's scheduler has saved
        self._leases.close()

    def _delegate(self, tasks: Sequence[PeriodicTask], deadline: float) -> None:
        """Run the project's own scheduler until ``deadline`` if it is one of ``tasks``, and otherwise stop it."""
        for delegate in self._delegates:
            if delegate.task in tasks:
                delegate.run_until(deadline)
            else:
                delegate.stop()

    def _run_once(self) -> float:
        """Send everything that is due and return the seconds until the next iteration."""
        yielder = Yielder()  # this may be a green thread with thousands of periodic tasks
        expires = time.monotonic() + self._app.settings.beat.lease_timeout
        if not self._lead():
            self._delegate((), 0.0)
            return self._interval
        yielder.step()
        now = self._clock.utcnow()
        progress = self._timetable.begin(self._progress, now)
        if progress != self._progress or self._list_pending:
            if not self._leases.begin(progress):
                return 0.0
            self._progress, self._list_pending = progress, False
        self._delegate(self._leases.tasks if self._final else (), expires)
        if not self._final:
            return self._interval
        due: list[Tick] = []
        for each in self._timetable.due(self._progress, now):
            due.append(self._tick(each))
            yielder.step()
        for ticks in self._batches(due):
            if self._thread.stopping or not self._send(self._without_duplicates(ticks)):
                return 0.0
        return self._until_next()

    def _batches(self, ticks: Sequence[Tick]) -> Iterator[Sequence[Tick]]:
        """Split ``ticks`` into batches. Tasks that failed last time are sent alone, so they cannot fail the others.

        Unique tasks come last, because checking for a running duplicate can take a second.
        """
        healthy = sorted(
            (tick for tick in ticks if tick.name not in self._errors), key=lambda tick: bool(_unique([tick]))
        )
        size = max(BATCH_SIZE, math.ceil(len(healthy) / MAX_BATCHES))
        yield from (healthy[start : start + size] for start in range(0, len(healthy), size))
        yield from ([tick] for tick in ticks if tick.name in self._errors)

    def _lead(self) -> bool:
        if not self.tasks:  # holding a lease would only block other nodes
            self._log_role(True)
            return False
        leads = self._leases.lead()
        assignment = self._leases.held, _names(self._leases.tasks)
        if leads and not (self.leads and self._final and assignment == self._assignment):
            self._assignment = assignment
            self._load_progress()
        self._log_role(leads)
        if not leads:
            self._progress = {}
        return leads

    def _log_role(self, leads: bool) -> None:
        """Log which node sends the periodic tasks, if that has changed."""
        name, tasks = self._app.name, self._timetable.tasks
        if leads and len(tasks) == len(self.tasks):
            role = f"this node sends the periodic tasks of {name} ({len(tasks)} in total)"
        elif leads:
            role = f"this node sends the periodic tasks of {name} that no other node has: {_format_names(tasks)}"
        else:
            role = f"another node sends the periodic tasks of {name}; this one stands by"
        if self.leads and not leads and self._leases.lost:
            logger.warning("Beat: another node has taken over, because this one stalled for longer than its lease")
        elif role != self._role or self.leads is None:
            logger.info("Beat: %s", role)
        self.leads, self._role = leads, role
        self._log_missing()

    def _log_missing(self) -> None:
        """Warn about periodic tasks that no node sends as configured here, if that has changed."""
        name, unsent = self._app.name, self._leases.unsent
        missing = ""
        if unsent:
            missing = (
                f"no node sends these periodic tasks of {name}: {_format_names(unsent)}. This app name is already used "
                f"with {MAX_LEASES} different sets of periodic tasks; give each project its own app name"
            )
        elif self._leases.sent_differently:
            missing = (
                f"another node sends these periodic tasks of {name} with different arguments, options or schedules, "
                f"so this node's versions are not sent: {_format_names(self._leases.sent_differently)}. Unless one "
                "of the two nodes is about to be replaced, rename the tasks or give each project its own app name"
            )
        if missing and missing != self._missing:
            logger.warning("Beat: %s", missing)
        self._missing = missing

    def _load_progress(self) -> None:
        """Load the progress from the store. Prefer newer progress in memory, which a broker restart may have lost."""
        self._timetable.tasks = self._leases.tasks
        found, self._final = self._leases.load_progress(int(self._clock.utcnow().timestamp()))
        later = {
            name: ours for name, ours in self._progress.items() if name not in found or found[name].done < ours.done
        }
        self._progress = {**found, **later}
        self._list_pending = True

    def _until_next(self) -> float:
        """Return the seconds until the next task is due or the lease must be renewed, whichever is sooner."""
        healthy = [task for task in self._timetable.tasks if task.name not in self._errors]
        times = [self._timetable.next_time(task, self._progress[task.name]) for task in healthy]
        next_at = min((each for each in times if each is not None), default=None)
        if next_at is None:
            return self._interval
        return max(0.0, min(self._interval, (next_at - self._clock.utcnow()).total_seconds()))

    def _tick(self, due: Due) -> Tick:
        name = due.task.name
        try:
            keys = self._app.settings.security.keys
            messages = [message for at in due.times for message in due.task.messages(self._app, at)]
            sent = [message if claim_in(message.envelope) else signal_before(message, keys) for message in messages]
            return Tick(name, due.progress, sent)
        except Exception:  # a user's router or serializer may fail; the other tasks must continue
            logger.exception("Periodic task %s cannot be sent; skipping it until its next due time", name)
            return Tick(name, replace(due.progress, sent=self._progress[name].sent))

    def _without_duplicates(self, ticks: Sequence[Tick]) -> Sequence[Tick]:
        """Return ``ticks`` without the calls to unique tasks that have a queued or running duplicate.

        The remaining unique calls acquire their locks here. If sending then fails, the node that sends them later uses
        the same task ids and therefore owns the same locks.
        """
        unique = _unique(ticks)
        if not unique:
            return ticks
        duplicates: dict[str, str] = {}
        try:
            publish_locked(self._app, unique, duplicates, send=False)
        except AppError as exc:  # no lock store is available
            self._log_error("locks", f"Beat: unique periodic tasks may run concurrently with themselves: {exc}")
        except GreenworkerError as exc:
            names = {tick.name for tick in ticks if _unique([tick])}
            for name in names:
                self._log_error(
                    name, f"Periodic task {name} is unique and will be sent once its lock can be acquired: {exc}"
                )
            return [tick for tick in ticks if tick.name not in names]
        return [self._signal_before_publish(tick, duplicates) if _unique([tick]) else tick for tick in ticks]

    def _signal_before_publish(self, tick: Tick, duplicates: Collection[str]) -> Tick:
        keys = self._app.settings.security.keys
        messages = [signal_before(message, keys) for message in tick.messages if id_of(message) not in duplicates]
        sent = tick.progress.sent if messages else self._progress[tick.name].sent
        return Tick(tick.name, replace(tick.progress, sent=sent), messages)

    def _send(self, ticks: Sequence[Tick]) -> bool:
        """Send a batch of due periodic tasks. Return False if the lease was lost."""
        try:
            with self._marks.around([message for tick in ticks for message in tick.messages]):
                if not self._leases.send(ticks):
                    return False
        except PublishError as exc:
            unpublished = set(exc.unpublished or ())
            refused = [tick for tick in ticks if not unpublished.isdisjoint(tick.messages)]
            names = {tick.name for tick in refused}
            for tick in ticks:
                if tick.name not in names:
                    self._mark_sent(tick)
            if len(refused) > 1:  # bisect, since only one of them may be bad
                half = len(refused) // 2
                return self._send(refused[:half]) and self._send(refused[half:])
            for tick in refused:
                for message in tick.messages:
                    release_lock(self._app, message.envelope)
                self._log_error(tick.name, f"Periodic task {tick.name} cannot be published and will be retried: {exc}")
            return self._leases.lead()  # raises if the broker is at fault rather than the message
        for tick in ticks:
            self._mark_sent(tick)
        return True

    def _mark_sent(self, tick: Tick) -> None:
        self._recovered(tick.name)
        self._progress[tick.name] = tick.progress
        for message in tick.messages:
            signal_after(message)
            task_id = message.envelope.properties["correlation_id"]
            logger.info("Beat: sent %s", task_id if task_id.startswith(tick.name) else f"{tick.name}, task {task_id}")

    def _log_error(self, key: str, text: str) -> None:
        if self._errors.get(key) != text:
            logger.error("%s", text)
        self._errors[key] = text

    def _recovered(self, key: str) -> None:
        if self._errors.pop(key, None) is not None:
            logger.warning("Beat: %s again", f"periodic task {key} is being sent" if key else "the broker is reachable")


def _unique(ticks: Sequence[Tick]) -> list[Outgoing]:
    """Return the messages in ``ticks`` that call unique tasks."""
    return [message for tick in ticks for message in tick.messages if claim_in(message.envelope) is not None]


def _names(tasks: Sequence[PeriodicTask]) -> list[str]:
    return [task.name for task in tasks]


def _format_names(tasks: Sequence[PeriodicTask]) -> str:
    more = f" and {len(tasks) - MAX_LOGGED_NAMES} more" if len(tasks) > MAX_LOGGED_NAMES else ""
    return f"{', '.join(_names(tasks[:MAX_LOGGED_NAMES]))}{more}"
