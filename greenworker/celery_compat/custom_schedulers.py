"""A Celery project's own scheduler class, such as django-celery-beat's or RedBeat's, run as ``celery beat`` runs it."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, tzinfo
from typing import Any

from celery import beat, signals
from celery.utils.imports import load_extension_class_names
from kombu.utils.imports import symbol_by_name

from greenworker.app.periodic import ProjectScheduler
from greenworker.app.signature import Signature
from greenworker.base.records import record
from greenworker.celery_compat.client import CeleryClient
from greenworker.errors import SettingsError

REPLACED_SCHEDULERS = frozenset({"celery.beat.PersistentScheduler", "celery.beat.Scheduler"})
SAVING_MODULES = frozenset({"celery.beat", "django_celery_beat.schedulers", "redbeat.schedulers"})
ALIASES = "celery.beat_schedulers"  # the entry point group with short names such as "django"


def has_own_scheduler(app: CeleryClient) -> bool:
    """Return whether the project uses a scheduler class that greenworker's beat does not replace."""
    return _dotted(_configured(app)) not in REPLACED_SCHEDULERS


def own_scheduler(app: CeleryClient) -> CeleryScheduler:
    """Import the project's scheduler class. Raise SettingsError if that fails."""
    given = _configured(app)
    location = "[beat] scheduler (--scheduler)" if app.settings.beat.scheduler else f"beat_scheduler of {app.name}"
    try:
        found = symbol_by_name(given, dict(load_extension_class_names(ALIASES)))  # type: ignore[no-untyped-call]
        name = _dotted(found)
    except Exception as exc:  # importing the project's code can raise anything
        problem = f"expected an installed scheduler class, such as redbeat.RedBeatScheduler, got {given!r}"
        raise SettingsError([f"{location}: {problem} ({type(exc).__name__}: {exc})"]) from exc
    return CeleryScheduler("beat_scheduler", Signature(name, app=app), OwnSchedules(), location, None, app, found)


def send_beat_init(app: CeleryClient) -> None:
    """Send beat_init, and beat_embedded_init in a worker, unless the project's own scheduler will do so."""
    if not has_own_scheduler(app):
        _send_init(app, beat.Service(app.celery, scheduler_cls=beat.Scheduler))


def _send_init(app: CeleryClient, service: Any) -> None:
    signals.beat_init.send(sender=service)
    if app.hostname:
        signals.beat_embedded_init.send(sender=service)


def _configured(app: CeleryClient) -> Any:
    return app.settings.beat.scheduler or app.celery.conf.beat_scheduler


def _only_saves(scheduler_class: Any) -> bool:
    """Return whether the class's ``sync`` is known to do nothing but save. A project's may reload its entries."""
    owner = next(each for each in scheduler_class.__mro__ if "sync" in vars(each))
    return owner.__module__ in SAVING_MODULES


def _dotted(given: Any) -> str:
    return given.replace(":", ".") if isinstance(given, str) else f"{given.__module__}.{given.__qualname__}"


@record
class OwnSchedules:
    """The schedule of a CeleryScheduler: as far as greenworker's beat knows, it is never due."""

    words: str = "kept by this scheduler"

    def after(self, moment: datetime, zone: tzinfo) -> datetime | None:
        """See Schedule.after."""
        return None


@record
class CeleryScheduler(ProjectScheduler):
    """A subclass of Celery's Scheduler, as a periodic task of ``app``."""

    app: Any = None
    scheduler_class: Any = None

    def run(self, wait: Callable[[float], bool]) -> None:
        """See ProjectScheduler.run. Celery's ``Service.start`` is not used, because its sleep cannot be interrupted."""
        settings = self.app.settings.beat
        self.app.celery.set_current()
        service = beat.Service(self.app.celery, settings.max_interval, settings.schedule_file, self.scheduler_class)
        scheduler = service.scheduler
        try:
            # By default it saves every 3 minutes, and a node that takes over after a crash would send that much again.
            if _only_saves(type(scheduler)):
                scheduler.sync_every_tasks = scheduler.sync_every_tasks or 1
            _send_init(self.app, service)  # RedBeat waits for its lock here
            delay = 0.0
            while wait(delay):
                if delay > 0 and scheduler.should_sync():
                    getattr(scheduler, "_do_sync", scheduler.sync)()
                delay = scheduler.tick() or 0.0
        finally:
            scheduler.close()
