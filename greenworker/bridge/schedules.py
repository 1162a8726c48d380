"""A Celery project's periodic tasks for greenworker's beat: ``beat_schedule`` and entries added in code.

Celery's own classes parse the entries and build their messages.
"""

from __future__ import annotations

import logging
import sys
import uuid
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, tzinfo
from typing import Any, cast

from celery import beat
from celery.schedules import crontab
from dateutil.tz import tzlocal  # type: ignore[import-untyped]

from greenworker.app.client import Client
from greenworker.app.periodic import OtherSchedulerError, PeriodicTask, task_id
from greenworker.app.send.routes import configured_route, merge_options
from greenworker.app.signature import Signature
from greenworker.base.records import record
from greenworker.bridge.client import CeleryClient
from greenworker.bridge.due_times import FractionalInterval, ZonedCrontab, schedule_of
from greenworker.broker.publisher import Outgoing
from greenworker.schedules import Unusable, time_zone
from greenworker.settings.named import PeriodicSettings
from greenworker.settings.table import PERIODIC

logger = logging.getLogger(__name__)

REPLACED_SCHEDULERS = frozenset({"celery.beat.PersistentScheduler", "celery.beat.Scheduler"})


def periodic_tasks(app: CeleryClient) -> list[PeriodicTask]:
    """Return the periodic tasks in ``beat_schedule``, which includes those added in code.

    An invalid entry gets an Unusable schedule with the reason. Raises OtherSchedulerError if the project uses a custom
    scheduler that stores its entries elsewhere.
    """
    conf = app.celery.conf
    _check_scheduler(app, conf.beat_scheduler)
    scheduler = beat.Scheduler(app.celery, lazy=True)
    scheduler.install_default_entries(conf.beat_schedule)
    entries = {**conf.beat_schedule, **scheduler.schedule}
    tasks = [_periodic_task(app, str(name), entry) for name, entry in entries.items()]
    # It is in INSTALLED_APPS. Many projects only name its scheduler on the command line of celery beat.
    if "django_celery_beat.models" in sys.modules:
        tasks.append(_django_placeholder(app))
    return tasks


def _check_scheduler(app: CeleryClient, given: Any) -> None:
    name = given.replace(":", ".") if isinstance(given, str) else f"{given.__module__}.{given.__qualname__}"
    if name not in REPLACED_SCHEDULERS:
        raise OtherSchedulerError(
            f"the periodic tasks of {app.name} are managed by {name} (beat_scheduler), which greenworker's beat cannot "
            f"read, so it sends none. Run Celery's beat alongside the workers: celery -A {app.settings.worker.app} beat"
        )


def _django_placeholder(app: CeleryClient) -> PeriodicTask:
    """Return a placeholder for the periodic tasks defined in Django's admin, so that their absence is reported."""
    reason = (
        "only django_celery_beat's own scheduler can read periodic tasks from Django's database. If you have any, "
        f"remove -B from the workers and run this alongside them: celery -A {app.settings.worker.app} beat -S django"
    )
    return PeriodicTask("all of django_celery_beat", Signature("?", app=app), Unusable(reason), "INSTALLED_APPS")


def _periodic_task(app: CeleryClient, name: str, given: Any) -> PeriodicTask:
    location = f"beat_schedule of {app.name}"
    try:
        entry = beat.ScheduleEntry(**{**dict(given), "name": name, "app": app.celery})
        schedule = schedule_of(entry.schedule, _zone(app))
        schedule.after(datetime.now(UTC), UTC)
        call = Signature(entry.task, entry.args, entry.kwargs, app=app)
    except Exception as exc:  # raised by the project's data or classes; the other entries must still work
        reason = f"{type(exc).__name__}: {exc}. Fix it, or override it with [beat {name}] in an INI file"
        called = given.get("task") if isinstance(given, Mapping) else None
        return PeriodicTask(name, Signature(str(called), app=app), Unusable(reason), location)
    catch_up_deadline = app.celery.conf.beat_cron_starting_deadline if isinstance(entry.schedule, crontab) else None
    return CeleryPeriodicTask(name, call, schedule, location, catch_up_deadline, entry)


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


@record
class CeleryPeriodicTask(PeriodicTask):
    """A Celery beat entry. Its task ids are UUIDs, as in Celery, because projects may store them in UUID columns."""

    entry: Any = None

    def messages(self, app: Client, at: datetime) -> Sequence[Outgoing]:
        """See PeriodicTask.messages."""
        moments = self.schedule.within(at) if isinstance(self.schedule, FractionalInterval) else [at]
        messages = [message for moment in moments for message in self._build_messages(cast(CeleryClient, app), moment)]
        if not messages:
            logger.info("Beat: %s is due, but its apply_async sent no message", self.name)
        return messages

    def _build_messages(self, app: CeleryClient, at: datetime) -> Sequence[Outgoing]:
        """Build the messages that Celery's beat would send.

        Nothing here waits for the result, but Celery's client would subscribe to it and block while the result backend
        is down. It skips that for ignored results, so ``ignore_result`` is set while the message is built.
        """
        options = self._options(app, at)
        task = app.celery.tasks.get(self.entry.task)
        ignored = options.get("ignore_result", getattr(task, "ignore_result", False))
        entry = beat.ScheduleEntry(**{**dict(self.entry), "options": {**options, "ignore_result": True}})
        scheduler = beat.Scheduler(app.celery, lazy=True)
        return app.capture_messages(
            lambda producer: scheduler.apply_async(entry, producer=producer, advance=False),
            {"ignore_result": ignored},
        )

    def _options(self, app: CeleryClient, at: datetime) -> dict[str, Any]:
        """Return the entry's options, merged over those of ``[route PATTERN]``.

        The task id is the same on all nodes, so that duplicates are detected.
        """
        text = f"{app.name} {task_id(self.name, at)} {at.microsecond}"
        routed = configured_route(app.settings.routes, self.entry.task)
        options = {"task_id": str(uuid.uuid5(uuid.NAMESPACE_OID, text)), **merge_options(routed, self.entry.options)}
        options["headers"] = dict(options.get("headers") or {})  # copied because Celery adds its own
        if at.microsecond and "countdown" not in options:
            options.setdefault("eta", at)
        return options
