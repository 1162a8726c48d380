"""A Celery project's periodic tasks for greenworker's beat: ``beat_schedule`` and entries added in code.

Celery's own classes parse the entries and build their messages.

Numbers, timedeltas and crontabs become equivalent native schedules. As with all native schedules, "every hour" then
means on the hour, regardless of when beat started. Any other schedule is asked: see ``CelerySchedule``.
"""

from __future__ import annotations

import functools
import itertools
import logging
import re
import sys
import uuid
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, cast

from celery import beat
from celery import schedules as celery_schedules
from celery.beat import DEFAULT_MAX_INTERVAL
from dateutil.tz import tzlocal  # type: ignore[import-untyped]

from greenworker.app import workflow
from greenworker.app.client import Client
from greenworker.app.periodic import PeriodicTask, task_id
from greenworker.app.send.routes import DESTINATION_KEYS, configured_route, merge_options
from greenworker.app.signature import Signature
from greenworker.base import units
from greenworker.base.records import record
from greenworker.broker.publisher import Outgoing
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.custom_schedulers import has_own_scheduler, own_scheduler
from greenworker.integrations.django.release import uses_django
from greenworker.schedules import Crontab, PolledSchedule, Schedule, Unusable, every, time_zone
from greenworker.settings.named import PeriodicSettings
from greenworker.settings.table import PERIODIC

logger = logging.getLogger(__name__)

SECOND = timedelta(seconds=1)
MIN_INTERVAL = timedelta(milliseconds=1)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def periodic_tasks(app: CeleryClient) -> list[PeriodicTask]:
    """Return the periodic tasks in ``beat_schedule``, which includes those added in code.

    An invalid entry gets an Unusable schedule with the reason. If the project has its own scheduler, that sends
    these too, and is the only task returned. Raise SettingsError if it cannot be imported.
    """
    if has_own_scheduler(app):
        return [own_scheduler(app)]
    conf = app.celery.conf
    scheduler = beat.Scheduler(app.celery, lazy=True)
    scheduler.install_default_entries(conf.beat_schedule)
    entries = {**conf.beat_schedule, **scheduler.schedule}
    tasks = [_periodic_task(app, str(name), entry) for name, entry in entries.items()]
    # It is in INSTALLED_APPS. Many projects only name its scheduler on the command line of celery beat.
    if "django_celery_beat.models" in sys.modules and (app.settings.beat.enabled or not app.hostname):
        _warn_of_django_entries()
    return tasks


@functools.cache
def _warn_of_django_entries() -> None:
    logger.warning(
        "Periodic tasks in Django's database are not read: only django_celery_beat's own scheduler can do that. If you "
        "have any, give beat the --scheduler that celery beat had. That is --scheduler django, unless the project has "
        "a scheduler class of its own"
    )


def _periodic_task(app: CeleryClient, name: str, given: Any) -> PeriodicTask:
    location = f"beat_schedule of {app.name}"
    try:
        entry = beat.ScheduleEntry(**{**dict(given), "name": name, "app": app.celery})
        if entry.task in {"celery.chain", "celery.group"}:
            _start_in_worker(app, entry)
        schedule = schedule_of(entry.schedule, _zone(app))
        call = Signature(entry.task, entry.args, entry.kwargs, app=app)
    except Exception as exc:  # raised by the project's data or classes; the other entries must still work
        reason = f"{type(exc).__name__}: {exc}. Fix it, or override it with [beat {name}] in an INI file"
        task_name = given.get("task") if isinstance(given, Mapping) else None
        return PeriodicTask(name, Signature(str(task_name), app=app), Unusable(reason), location)
    catch_up_deadline = (
        app.celery.conf.beat_cron_starting_deadline if isinstance(entry.schedule, celery_schedules.crontab) else None
    )
    return CeleryPeriodicTask(name, call, schedule, location, catch_up_deadline, entry)


def _start_in_worker(app: CeleryClient, entry: Any) -> None:
    """Make the entry of a chain or group, which Celery's beat cannot send, one that any worker can run.

    Celery's ``celery.chord`` task with an empty header sends its body. So a due time is still one message with one id.
    """
    kind = entry.task.removeprefix("celery.")
    body = {**workflow.new_node(kind, entry.options, tasks=list(entry.kwargs["tasks"])), "args": entry.args}
    body = workflow.normalize({**body, "immutable": True})  # it must not receive the empty header's result
    options = {name: entry.options[name] for name in ("expires",) if name in entry.options}
    for first in itertools.islice(workflow.first_tasks(body), 1):  # perhaps no worker consumes the default queue
        queue = first["options"].get("queue") or getattr(app.celery.tasks.get(first["task"]), "queue", None)
        route = app.celery.amqp.router.route({"queue": queue} if queue else {}, first["task"], (), {})
        options["queue"] = route["queue"].name
    entry.task, entry.args, entry.kwargs, entry.options = "celery.chord", (), {"header": [], "body": body}, options


def _zone(app: CeleryClient) -> tzinfo:
    """Return ``[beat] timezone`` if it is set, or else the project's time zone."""
    settings = app.settings
    if not settings.origin("beat", "timezone").is_default:
        return time_zone(settings.beat.timezone)
    try:
        return time_zone(str(app.celery.timezone))
    except ValueError:  # enable_utc is off and no timezone is set, so Celery uses the unnamed local zone
        return cast(tzinfo, tzlocal())


def as_section(task: PeriodicTask, timezone: str) -> PeriodicSettings | None:
    """Return the equivalent [beat NAME] section, or None if there is none. ``timezone`` is that of [beat]."""
    schedule = task.schedule
    if isinstance(schedule, ZonedCrontab) and str(schedule.zone) == timezone:
        schedule = schedule.crontab
    options = dict(task.entry.options) if isinstance(task, CeleryPeriodicTask) else {}
    supported = {name: options.pop(name) for name in ("queue", "priority", "expires") if name in options}
    call = task.call
    section = PeriodicSettings(
        call.task, schedule, call.args, call.kwargs, catch_up_limit=task.catch_up_limit, **supported
    )
    can_be_written = all(row.is_representable(row.value_in(section)) for row in PERIODIC.rows)
    return section if can_be_written and not options else None


class EntrySender(beat.Scheduler):  # type: ignore[misc]
    """Sends an entry through ``apply_entry``, which Sentry wraps for its check-ins, without losing the errors."""

    _error: Exception | None = None

    def send(self, entry: Any, producer: Any) -> None:
        """Send ``entry`` with ``producer``. Raise Celery's SchedulingError on failure."""
        self.apply_entry(entry, producer=producer)
        if self._error is not None:
            raise self._error

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().apply_async(*args, **kwargs)
        except Exception as exc:  # ``apply_entry`` would only log it
            self._error = exc
            return None


@record
class CeleryPeriodicTask(PeriodicTask):
    """A Celery beat entry. Its task ids are UUIDs, as in Celery, because projects may store them in UUID columns."""

    entry: Any = None
    _destination: list[str] = field(default_factory=list, compare=False)  # empty until it is known

    def messages(self, app: Client, at: datetime) -> Sequence[Outgoing]:
        """See PeriodicTask.messages."""
        moments = self.schedule.within(at) if isinstance(self.schedule, FractionalInterval) else [at]
        messages = [message for moment in moments for message in self._build_messages(cast(CeleryClient, app), moment)]
        if not messages:
            logger.info("Beat: %s is due, but its apply_async sent no message", self.name)
        return messages

    def destination(self, app: Client) -> str:
        """See PeriodicTask.destination. The project's routers are asked only once, because they may count calls."""
        if not self._destination:
            self._destination.append(self._route(cast(CeleryClient, app)))
        return self._destination[0]

    def _route(self, app: CeleryClient) -> str:
        celery, entry = app.celery, self.entry
        task = celery.tasks.get(entry.task)
        own = {key: value for key in DESTINATION_KEYS if (value := getattr(task, key, None))}
        given = merge_options(configured_route(app.settings.routes, entry.task), entry.options)
        route = celery.amqp.router.route({**own, **given}, entry.task, entry.args, entry.kwargs, task)
        parts = (getattr(route.get(key), "name", route.get(key)) for key in DESTINATION_KEYS)
        return " ".join(str(part) for part in parts if part)

    def _build_messages(self, app: CeleryClient, at: datetime) -> Sequence[Outgoing]:
        """Build the messages that Celery's beat would send.

        Nothing here waits for the result, but Celery's client would subscribe to it and block while the result backend
        is down. It skips that for ignored results, so ``ignore_result`` is set while the message is built.
        """
        options = self._options(app, at)
        task = app.celery.tasks.get(self.entry.task)
        ignored = options.get("ignore_result", getattr(task, "ignore_result", False))
        entry = beat.ScheduleEntry(**{**dict(self.entry), "options": {**options, "ignore_result": True}})
        scheduler = EntrySender(app.celery, lazy=True)
        return app.capture_messages(lambda producer: scheduler.send(entry, producer), {"ignore_result": ignored})

    def _options(self, app: CeleryClient, at: datetime) -> dict[str, Any]:
        """Return the entry's options, merged over those of ``[route PATTERN]``.

        The task id is the same on all nodes, so that duplicates are detected. Sites with their own queues get
        different ones, because they may share a result backend.
        """
        text = f"{app.name} {task_id(self.name, at)} {at.microsecond} {self.destination(app)}"
        routed = configured_route(app.settings.routes, self.entry.task)
        options = {"task_id": str(uuid.uuid5(uuid.NAMESPACE_OID, text)), **merge_options(routed, self.entry.options)}
        options["headers"] = dict(options.get("headers") or {})  # copied because Celery adds its own
        if at.microsecond and "countdown" not in options:
            options.setdefault("eta", at)
        return options


# --- schedules


def schedule_of(schedule: Any, zone: tzinfo) -> Schedule:
    """Convert an entry's schedule. ``zone`` is the project's time zone. Raise ValueError for an invalid schedule."""
    if schedule is None:
        raise ValueError("expected a schedule, such as crontab(hour=3, minute=0) or a number of seconds; got none")
    if type(schedule) is celery_schedules.schedule and not schedule.relative:
        return _interval(schedule.run_every)
    if type(schedule) is celery_schedules.crontab and schedule.nowfun is None:
        return ZonedCrontab(_crontab(schedule), zone)
    if getattr(type(schedule), "is_due", None) is celery_schedules.BaseSchedule.is_due or not hasattr(
        schedule, "is_due"
    ):
        raise ValueError(f"expected a schedule that implements is_due; {type(schedule).__name__} does not")
    return CelerySchedule(schedule)


def _interval(run_every: timedelta) -> Schedule:
    if run_every < MIN_INTERVAL:
        raise ValueError(f"expected an interval of a millisecond or more, got {run_every.total_seconds():g} s")
    return FractionalInterval(run_every) if run_every % SECOND else every(run_every)


def _crontab(schedule: celery_schedules.crontab) -> Crontab:
    every_hour = len(schedule.hour) == 24
    fields = (
        _field(schedule.minute, range(60), star=every_hour),
        _field(schedule.hour, range(24), star=every_hour),
        _field(schedule.day_of_month, range(1, 32)),
        _field(schedule.month_of_year, range(1, 13)),
        _field(schedule.day_of_week, range(7)),
    )
    return Crontab(" ".join(fields), both_days=True)


def _field(chosen: Collection[int], possible: range, *, star: bool = True) -> str:
    r"""Return the cron field for the numbers that Celery has parsed: 1-5, \*/15, 3,4,8.

    Celery's original text cannot be reused, because it may contain ranges that cron does not support, such as fri-mon.
    Without ``star``, avoid the asterisk, with which cron would not treat the times as fixed when the clocks change.
    """
    numbers = sorted(chosen)
    for step in range(1, len(possible) // 2 + 1):
        if star and numbers == list(possible[::step]):
            return "*" if step == 1 else f"*/{step}"
    if len(numbers) > 2 and numbers == list(range(numbers[0], numbers[-1] + 1)):
        return f"{numbers[0]}-{numbers[-1]}"
    return ",".join(map(str, numbers))


@dataclass(frozen=True, slots=True)
class ZonedCrontab:
    """A crontab evaluated in the project's time zone rather than beat's."""

    crontab: Crontab
    zone: tzinfo

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after."""
        return self.crontab.after(moment, self.zone)

    @property
    def words(self) -> str:
        return f"{self.crontab.words}, {self.zone}"

    def __str__(self) -> str:
        return f"{self.crontab} {self.zone}"


@dataclass(frozen=True, slots=True)
class FractionalInterval:
    """A schedule whose ``interval`` is not a whole number of seconds, counted from 1970-01-01 00:00 UTC.

    Beat tracks progress in whole seconds, so all runs within a second are sent at its start, with their due times as
    ETAs.
    """

    interval: timedelta

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after. Return the start of the second that contains the next due time."""
        second = moment.replace(microsecond=0) + SECOND
        return self._first(second).replace(microsecond=0)

    def within(self, second: datetime) -> Sequence[datetime]:
        """Return the due times within the second that starts at ``second``."""
        first = self._first(second)
        count = -((first - second - SECOND) // self.interval)
        return [first + number * self.interval for number in range(count)]

    def _first(self, moment: datetime) -> datetime:
        """Return the first due time at or after ``moment``."""
        return moment + (_EPOCH - moment) % self.interval

    @property
    def words(self) -> str:
        return str(self)

    def __str__(self) -> str:
        return f"every {self.interval.total_seconds():g}s"


class CelerySchedule(PolledSchedule):
    """Any other schedule object. The project's own may look at a database or a file, so only beat's leader asks it."""

    def __init__(self, celery: Any) -> None:
        self.celery = celery
        # Beat compares this with the stored text, so it must be the same in every process and at all times.
        self._text = re.sub(r" at 0x[0-9a-f]+", "", repr(celery))

    def poll(self, last_run: datetime) -> tuple[bool, float]:
        """See PolledSchedule.poll."""
        try:
            due, wait = self.celery.is_due(self._localize(last_run))
        except Exception:
            if uses_django():  # or a broken connection would fail every later call
                sys.modules["django.db"].close_old_connections()
            raise
        return bool(due), wait if isinstance(wait, (int, float)) else DEFAULT_MAX_INTERVAL

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after. Only Celery's own classes can predict it."""
        if type(self.celery).__module__ != celery_schedules.__name__:
            return None
        remaining: timedelta = self.celery.remaining_estimate(self._localize(moment))
        return (datetime.now(UTC) + remaining + SECOND / 2).replace(microsecond=0)

    def _localize(self, moment: datetime) -> datetime:
        """Convert a time to the schedule's own clock, which may be in another zone or naive."""
        local_now = self.celery.now()
        if local_now.tzinfo is not None:
            return moment.astimezone(local_now.tzinfo)
        minutes = round((local_now.replace(tzinfo=UTC) - datetime.now(UTC)) / timedelta(minutes=1))
        return (moment.astimezone(UTC) + timedelta(minutes=minutes)).replace(tzinfo=None)

    @property
    def words(self) -> str:
        if type(self.celery) is celery_schedules.schedule:  # polled only because it is relative
            return f"every {units.format_duration(self.celery.seconds)}, rounded as Celery does"
        text, name = str(self).strip("<>"), type(self.celery).__name__
        return text if name in text else f"{name}: {text}"

    def __str__(self) -> str:
        return self._text
