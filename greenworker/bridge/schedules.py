"""The periodic tasks of a Celery project, for greenworker's beat: ``beat_schedule``, and what the project's code adds.

Celery's own classes read the entries and make their messages.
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
from greenworker.app.send.routes import over, said_by_operator
from greenworker.app.signature import Signature
from greenworker.base.records import record
from greenworker.bridge.client import CeleryClient
from greenworker.bridge.due_times import Fractions, InZone, schedule_of
from greenworker.broker.publisher import Outgoing
from greenworker.schedules import Unusable, time_zone
from greenworker.settings.named import PeriodicSettings
from greenworker.settings.table import PERIODIC

logger = logging.getLogger(__name__)

REPLACED_SCHEDULERS = frozenset({"celery.beat.PersistentScheduler", "celery.beat.Scheduler"})


def periodic_tasks(app: CeleryClient) -> list[PeriodicTask]:
    """Those of ``beat_schedule``, to which Celery also adds the ones that are made in code.

    An entry that cannot be used has an Unusable schedule, which says why. Raises OtherSchedulerError if they are not in
    ``beat_schedule``, but wherever a scheduler of the project's choice keeps them.
    """
    conf = app.celery.conf
    _check_scheduler(app, conf.beat_scheduler)
    scheduler = beat.Scheduler(app.celery, lazy=True)
    scheduler.install_default_entries(conf.beat_schedule)
    entries = {**conf.beat_schedule, **scheduler.schedule}
    tasks = [_periodic_task(app, str(name), entry) for name, entry in entries.items()]
    if (
        "django_celery_beat.models" in sys.modules
    ):  # one of INSTALLED_APPS; many give its scheduler to celery beat alone
        tasks.append(_in_database(app))
    return tasks


def _check_scheduler(app: CeleryClient, given: Any) -> None:
    name = given.replace(":", ".") if isinstance(given, str) else f"{given.__module__}.{given.__qualname__}"
    if name not in REPLACED_SCHEDULERS:
        raise OtherSchedulerError(
            f"the periodic tasks of {app.name} are kept by {name} (its setting beat_scheduler), which greenworker's "
            f"beat cannot read, so it sends none. Run Celery's beside the workers: "
            f"celery -A {app.settings.worker.app} beat"
        )


def _in_database(app: CeleryClient) -> PeriodicTask:
    """Stands for the periodic tasks that people enter in Django's admin pages, so that they are missed aloud."""
    reason = (
        "those in Django's database are known to its own scheduler alone. If you have any, take -B from the workers, "
        f"and run this beside them: celery -A {app.settings.worker.app} beat -S django"
    )
    return PeriodicTask("all of django_celery_beat", Signature("?", app=app), Unusable(reason), "INSTALLED_APPS")


def _periodic_task(app: CeleryClient, name: str, given: Any) -> PeriodicTask:
    place = f"beat_schedule of {app.name}"
    try:
        entry = beat.ScheduleEntry(**{**dict(given), "name": name, "app": app.celery})
        schedule = schedule_of(entry.schedule, _zone(app))
        schedule.after(datetime.now(UTC), UTC)
        call = Signature(entry.task, entry.args, entry.kwargs, app=app)
    except Exception as exc:  # from the project's data and classes; the other entries go on
        reason = f"{type(exc).__name__}: {exc}. Mend it, or put [beat {name}] into an INI file"
        called = given.get("task") if isinstance(given, Mapping) else None
        return PeriodicTask(name, Signature(str(called), app=app), Unusable(reason), place)
    late = app.celery.conf.beat_cron_starting_deadline if isinstance(entry.schedule, crontab) else None
    return CeleryPeriodicTask(name, call, schedule, place, late, entry)


def _zone(app: CeleryClient) -> tzinfo:
    """The project's time zone, unless ``[beat] timezone`` is set."""
    settings = app.settings
    if not settings.origin("beat", "timezone").is_default:
        return time_zone(settings.beat.timezone)
    try:
        return time_zone(str(app.celery.timezone))
    except ValueError:  # enable_utc is off, and there is no timezone: Celery takes the machine's, which has no name
        return cast(tzinfo, tzlocal())


def as_section(task: PeriodicTask, timezone: str) -> PeriodicSettings | None:
    """What [beat NAME] has to say for the same, where ``timezone`` is that of [beat]; None if it cannot."""
    schedule = task.schedule
    if isinstance(schedule, InZone) and str(schedule.zone) == timezone:
        schedule = schedule.crontab
    options = dict(task.entry.options) if isinstance(task, CeleryPeriodicTask) else {}
    said = {name: options.pop(name) for name in ("queue", "priority", "expires") if name in options}
    call = task.call
    section = PeriodicSettings(call.task, schedule, call.args, call.kwargs, catch_up_limit=task.catch_up_limit, **said)
    can_be_written = all(row.can_be_written(row.value_in(section)) for row in PERIODIC.rows)
    return section if can_be_written and not options else None


@record
class CeleryPeriodicTask(PeriodicTask):
    """An entry of Celery's beat. Its messages have UUIDs, as any of Celery's: projects may store them as such."""

    entry: Any = None

    def messages(self, app: Client, at: datetime) -> Sequence[Outgoing]:
        """See PeriodicTask.messages."""
        moments = self.schedule.within(at) if isinstance(self.schedule, Fractions) else [at]
        messages = [message for moment in moments for message in self._made(cast(CeleryClient, app), moment)]
        if not messages:
            logger.info("Beat: %s is due, but its apply_async leaves nothing to send", self.name)
        return messages

    def _made(self, app: CeleryClient, at: datetime) -> Sequence[Outgoing]:
        """What Celery's beat would send.

        Nobody here waits for the result. Celery's client would subscribe to it, and so stand still while the result
        backend is away. It does not for a task whose result is ignored, so it is told that until the message is made.
        """
        options = self._options(app, at)
        task = app.celery.tasks.get(self.entry.task)
        ignored = options.get("ignore_result", getattr(task, "ignore_result", False))
        entry = beat.ScheduleEntry(**{**dict(self.entry), "options": {**options, "ignore_result": True}})
        scheduler = beat.Scheduler(app.celery, lazy=True)
        return app.made_by(
            lambda producer: scheduler.apply_async(entry, producer=producer, advance=False),
            {"ignore_result": ignored},
        )

    def _options(self, app: CeleryClient, at: datetime) -> dict[str, Any]:
        """Those of the entry over those of ``[route PATTERN]``.

        The id is the same on all nodes, so that doubles are recognised.
        """
        text = f"{app.name} {task_id(self.name, at)} {at.microsecond}"
        routed = said_by_operator(app.settings.routes, self.entry.task)
        options = {"task_id": str(uuid.uuid5(uuid.NAMESPACE_OID, text)), **over(routed, self.entry.options)}
        options["headers"] = dict(options.get("headers") or {})  # to which Celery adds its own
        if at.microsecond and "countdown" not in options:
            options.setdefault("eta", at)
        return options
