"""The scheduler: a thread that sends periodic tasks while it holds the lease, and otherwise waits for the lease."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import cast

from greenworker.app.app import App
from greenworker.app.periodic import PeriodicTask
from greenworker.app.send.messages import id_of
from greenworker.app.send.publishers import signal_after, signal_before
from greenworker.app.send.unique import HasStores, claim_in, free_lock, publish_locked
from greenworker.app.services import driver_for
from greenworker.base.clock import Clock
from greenworker.base.threads import LoopThread, Pacer
from greenworker.beat.leases import MOST_LEASES, Kind, Leases
from greenworker.beat.timetable import Due, Timetable, periodic_tasks
from greenworker.broker.beat import BeatOptions, BeatStore, Progress, Tick
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.errors import AppError, BrokerError, GreenworkerError, PublishError, StateFolderError
from greenworker.limits.store import LimitStore

logger = logging.getLogger(__name__)

THREAD_NAME = "greenworker-beat"
TAKEOVER_LEASES = 3  # after so many lease timeouts another node has taken over, even on a busy machine
BATCH = 100  # periodic tasks that are sent together; if many are due, a tenth of them
MOST_BATCHES = 10  # since with each, RabbitMQ gets the progress of all periodic tasks
MOST_NAMED = 20  # periodic tasks in one line of the log
STOP_TIMEOUT = 5.0


def beat_store(app: App, *, create: bool = False, lease: int = 0) -> BeatStore:
    """Where one of beat's leases and its progress are kept for ``app``: see beat/leases.

    Raises BrokerError for a broker that beat cannot use.
    """
    settings = app.settings
    publishing = PublisherOptions(
        timeout=settings.broker.publish_timeout,
        connections=1,
        synchronous=settings.broker.synchronous,
        file_group=settings.broker.file_group,
    )
    name = f"{app.name}#{lease + 1}" if lease else app.name  # the first one as earlier versions name it
    options = BeatOptions(name, settings.beat.lease_timeout, create)
    return driver_for(settings).beat_store(publishing, options)


def leases(app: App, first: BeatStore, tasks: Sequence[PeriodicTask], *, create: bool = False) -> Leases:
    """The leases under which ``tasks`` are sent. ``first`` is the first one's store."""
    node = Kind(app.settings.task.default_queue, "" if app.project is None else app.project.name)
    return Leases(first, lambda lease: beat_store(app, create=create, lease=lease), tasks, node)


class Scheduler:
    """Sends the periodic tasks of an app, unless other nodes do.

    ``leads``: whether this node sends any (None: not known). It is written by the scheduler's thread, and anybody may
    read it. Everything else belongs to the thread.
    """

    def __init__(self, app: App, store: BeatStore, clock: Clock) -> None:
        self.leads: bool | None = None
        self._app = app
        self._clock = clock
        beat = app.settings.beat
        self._interval = beat.lease_timeout / 3  # between two times that the lease is renewed, or asked for
        self.tasks, self._problems = periodic_tasks(app, clock.utcnow())
        self._leases = leases(app, store, self.tasks, create=True)
        self._timetable = Timetable(self.tasks, beat.timezone, timedelta(seconds=beat.lease_timeout * TAKEOVER_LEASES))
        self._progress: dict[str, Progress] = {}  # the same as in the store; empty while other nodes lead
        self._final = True  # see Leases.take_up
        self._sends: tuple[int | None, list[str]] = (None, [])  # under which lease, and which tasks
        self._taken_up = False  # and the list is not written yet
        self._role = self._missing = ""  # as logged last
        self._trouble: dict[str, str] = {}  # logged problems by periodic task; those of the broker under ""
        self._thread = LoopThread(THREAD_NAME, self._run)

    def start(self) -> None:
        """Begin. Does not wait for the lease."""
        for problem in self._problems:
            logger.error("%s", problem)
        if not self.tasks:
            logger.warning(
                "Beat has nothing to send: %s has no periodic tasks. Give it some with [beat NAME] in the INI file, or "
                "in its code",
                self._app.name,
            )
        self._thread.start()

    def close(self) -> None:
        """Send nothing more, and let another node take over. Does not wait."""
        self._thread.stop(0.0)

    def stop(self) -> None:
        """As ``close``, and wait for the end. Harmless twice."""
        if not self._thread.stop(STOP_TIMEOUT):
            logger.warning("Beat waits for the broker, and has not ended after %g s; going on", STOP_TIMEOUT)

    def _run(self) -> None:
        while not self._thread.stopping:
            try:
                delay = self._turn()
                self._recovered("")
            except (BrokerError, StateFolderError) as exc:
                self._tell("", f"Beat cannot send periodic tasks now, and keeps trying: {exc}")
                self._step_down()
                delay = self._interval
            except Exception:  # a fault in one turn, ours or the project's, must not end the schedule for good
                logger.exception("Beat failed, and goes on")
                self._step_down()
                delay = self._interval
            self._thread.pause(delay)
        self._step_down()

    def _step_down(self) -> None:
        self.leads = None
        self._leases.close()

    def _turn(self) -> float:
        """Do what is due; returns the seconds until there is something to do again."""
        pacer = Pacer()  # this may be a green thread, and there may be thousands of periodic tasks
        if not self._lead():
            return self._interval
        pacer.step()
        now = self._clock.utcnow()
        begun = self._timetable.begin(self._progress, now)
        if begun != self._progress or self._taken_up:
            if not self._leases.begin(begun):
                return 0.0
            self._progress, self._taken_up = begun, False
        if not self._final:
            return self._interval
        due: list[Tick] = []
        for each in self._timetable.due(self._progress, now):
            due.append(self._tick(each))
            pacer.step()
        for ticks in self._batches(due):
            if self._thread.stopping or not self._send(self._without_doubles(ticks)):
                return 0.0
        return self._until_next()

    def _batches(self, ticks: Sequence[Tick]) -> Iterator[Sequence[Tick]]:
        """Split ``ticks`` into batches. Those that failed last time go alone, so as not to fail the others.

        Unique tasks come after the others, for it may take a second to find out whether an equal one runs.
        """
        well = sorted(
            (tick for tick in ticks if tick.name not in self._trouble), key=lambda tick: bool(_unique([tick]))
        )
        size = max(BATCH, math.ceil(len(well) / MOST_BATCHES))
        yield from (well[start : start + size] for start in range(0, len(well), size))
        yield from ([tick] for tick in ticks if tick.name in self._trouble)

    def _lead(self) -> bool:
        if not self.tasks:  # to hold a lease would only keep others from it
            self._tell_role(True)
            return False
        leads = self._leases.lead()
        sends = self._leases.held, _names(self._leases.tasks)
        if leads and not (self.leads and self._final and sends == self._sends):
            self._sends = sends
            self._take_up()
        self._tell_role(leads)
        if not leads:
            self._progress = {}
        return leads

    def _tell_role(self, leads: bool) -> None:
        """Log who sends the periodic tasks, where that has changed."""
        name, tasks = self._app.name, self._timetable.tasks
        if leads and len(tasks) == len(self.tasks):
            role = f"this node sends the periodic tasks of {name}, {len(tasks)}"
        elif leads:
            role = f"this node sends the periodic tasks of {name} that no other node has: {_listed(tasks)}"
        else:
            role = f"another node sends the periodic tasks of {name}; this one stands by"
        if self.leads and not leads and self._leases.lost:
            logger.warning("Beat: another node has taken over, for this one stood still for longer than its lease")
        elif role != self._role or self.leads is None:
            logger.info("Beat: %s", role)
        self.leads, self._role = leads, role
        self._tell_missing()

    def _tell_missing(self) -> None:
        """Log which periodic tasks nobody sends, where that has changed."""
        name, unsent, elsewhere = self._app.name, self._leases.unsent, self._leases.elsewhere
        missing = ""
        if unsent:
            missing = (
                f"nobody sends these periodic tasks of {name}: {_listed(unsent)}. Nodes of {MOST_LEASES} kinds, with "
                "other periodic tasks each, use this name for their App; give each project a name of its own"
            )
        elif elsewhere:
            missing = (
                f"another node sends these periodic tasks of {name} to queue {self._leases.other_queue}, and nobody to "
                f"{self._app.settings.task.default_queue}, which is the default here: {_listed(elsewhere)}. If that "
                "node is of another project, give each project's App a name of its own"
            )
        elif self._leases.otherwise:
            missing = (
                f"another node sends these periodic tasks of {name} with other arguments or options, or at other "
                f"times, and nobody as they are here: {_listed(self._leases.otherwise)}. Unless one of the two nodes "
                "is about to be replaced, give the tasks, or each project's App, names of their own"
            )
        if missing and missing != self._missing:
            logger.warning("Beat: %s", missing)
        self._missing = missing

    def _take_up(self) -> None:
        """Take the progress from the store, or from memory if the broker has lost some of it in a restart."""
        self._timetable.tasks = self._leases.tasks
        found, self._final = self._leases.take_up(int(self._clock.utcnow().timestamp()))
        later = {
            name: ours for name, ours in self._progress.items() if name not in found or found[name].done < ours.done
        }
        self._progress = {**found, **later}
        self._taken_up = True

    def _until_next(self) -> float:
        """Seconds until the next task is due, but at most until the lease has to be renewed."""
        well = [task for task in self._timetable.tasks if task.name not in self._trouble]
        times = [self._timetable.next_time(task, self._progress[task.name]) for task in well]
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
        except Exception:  # a router or a serializer of the project may have failed; the other tasks go on
            logger.exception("Periodic task %s cannot be sent; it is tried again when it is due again", name)
            return Tick(name, replace(due.progress, sent=self._progress[name].sent))

    def _without_doubles(self, ticks: Sequence[Tick]) -> Sequence[Tick]:
        """``ticks`` without the calls of unique tasks of which an equal one waits or runs.

        The others take their locks now. If they cannot be sent, whoever sends them later has the same ids, and so the
        same locks.
        """
        unique = _unique(ticks)
        if not unique:
            return ticks
        doubles: dict[str, str] = {}
        try:
            publish_locked(cast(HasStores, _LocksAlone(self._app)), unique, doubles)
        except AppError as exc:  # there is no place for locks
            self._tell("locks", f"Beat: unique periodic tasks may overlap themselves: {exc}")
        except GreenworkerError as exc:
            names = {tick.name for tick in ticks if _unique([tick])}
            for name in names:
                self._tell(name, f"Periodic task {name} is unique, and is sent when its lock can be had: {exc}")
            return [tick for tick in ticks if tick.name not in names]
        return [self._signalled(tick, doubles) if _unique([tick]) else tick for tick in ticks]

    def _signalled(self, tick: Tick, doubles: Collection[str]) -> Tick:
        keys = self._app.settings.security.keys
        messages = [signal_before(message, keys) for message in tick.messages if id_of(message) not in doubles]
        sent = tick.progress.sent if messages else self._progress[tick.name].sent
        return Tick(tick.name, replace(tick.progress, sent=sent), messages)

    def _send(self, ticks: Sequence[Tick]) -> bool:
        """Send what is due of several periodic tasks. Returns False if the lease is lost."""
        try:
            if not self._leases.send(ticks):
                return False
        except PublishError as exc:
            unpublished = set(exc.unpublished or ())
            refused = [tick for tick in ticks if not unpublished.isdisjoint(tick.messages)]
            names = {tick.name for tick in refused}
            for tick in ticks:
                if tick.name not in names:
                    self._sent(tick)
            if len(refused) > 1:  # perhaps only one of them is faulty
                half = len(refused) // 2
                return self._send(refused[:half]) and self._send(refused[half:])
            for tick in refused:
                for message in tick.messages:
                    free_lock(self._app, message.envelope)
                self._tell(tick.name, f"Periodic task {tick.name} cannot be published, and is tried again: {exc}")
            return self._leases.lead()  # raises if the broker is at fault, and not the message
        for tick in ticks:
            self._sent(tick)
        return True

    def _sent(self, tick: Tick) -> None:
        self._recovered(tick.name)
        self._progress[tick.name] = tick.progress
        for message in tick.messages:
            signal_after(message)
            task_id = message.envelope.properties["correlation_id"]
            logger.info("Beat: sent %s", task_id if task_id.startswith(tick.name) else f"{tick.name}, task {task_id}")

    def _tell(self, about: str, text: str) -> None:
        if self._trouble.get(about) != text:
            logger.error("%s", text)
        self._trouble[about] = text

    def _recovered(self, about: str) -> None:
        if self._trouble.pop(about, None) is not None:
            logger.warning("Beat: %s again", f"periodic task {about} is sent" if about else "the broker answers")


class _LocksAlone:
    """Stands for an App where the locks of its messages are taken, and they are sent by others."""

    def __init__(self, app: App) -> None:
        self.publisher = self
        self.lost_work = app.lost_work
        self._app = app

    @property
    def limits(self) -> LimitStore:
        """Keeps the locks."""
        return self._app.limits

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        """Does nothing."""


def _unique(ticks: Sequence[Tick]) -> list[Outgoing]:
    """The calls of unique tasks in ``ticks``."""
    return [message for tick in ticks for message in tick.messages if claim_in(message.envelope) is not None]


def _names(tasks: Sequence[PeriodicTask]) -> list[str]:
    return [task.name for task in tasks]


def _listed(tasks: Sequence[PeriodicTask]) -> str:
    more = f" and {len(tasks) - MOST_NAMED} more" if len(tasks) > MOST_NAMED else ""
    return f"{', '.join(_names(tasks[:MOST_NAMED]))}{more}"
