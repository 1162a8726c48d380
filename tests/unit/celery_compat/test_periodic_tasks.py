"""Periodic tasks of a Celery project: how beat loads them, and the messages it sends."""

from __future__ import annotations

import sys
import uuid
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from celery import Celery, signals
from celery.beat import BeatLazyFunc
from celery.schedules import BaseSchedule, crontab
from kombu import Queue
from kombu.common import Broadcast

from greenworker.app.send.publishers import decode_call
from greenworker.broker.publisher import Outgoing
from greenworker.celery_compat.app import CeleryApp
from greenworker.settings import load_settings
from greenworker.worker.beat.timetable import periodic_tasks

AT = datetime(2026, 1, 30, 12, tzinfo=UTC)
LATER = AT + timedelta(hours=1)
FAR = datetime(2100, 1, 1, tzinfo=UTC)


def served(celery: Celery, environ: Mapping[str, str] | None = None) -> CeleryApp:
    app = CeleryApp(celery, "shop")
    app.use_settings(load_settings(environ=environ or {}))
    return app


@pytest.fixture
def celery() -> Iterator[Celery]:
    app = Celery("shop", broker="amqp://broker.invalid", set_as_current=False)
    app.conf.result_expires = None  # else celery.backend_cleanup is among the tasks
    app.conf.task_routes = {"shop.routed": {"queue": "mail"}, "shop.report": {"priority": 3}}

    @app.task(name="shop.report", shared=False)
    def report(*args: Any, **kwargs: Any) -> None: ...

    yield app
    app.close()


def sent(celery: Celery, entry: Mapping[str, Any], at: datetime = AT) -> list[Outgoing]:
    """Return the messages sent for one ``beat_schedule`` entry."""
    celery.conf.beat_schedule = {"entry": {"schedule": 60, **entry}}
    app = served(celery)
    (task,), problems = periodic_tasks(app, AT)
    assert problems == []
    return list(task.messages(app, at))


def test_message_matches_celery_beat(celery: Celery) -> None:
    (message,) = sent(
        celery,
        {
            "task": "shop.report",
            "args": ("pdf", (1, 2)),
            "kwargs": {"since": AT, "drawn": BeatLazyFunc(max, 1, 2)},
            "options": {"expires": FAR, "headers": {"tenant": "a"}, "link": celery.signature("shop.next")},
        },
    )
    headers, properties = message.envelope.headers, message.envelope.properties
    args, kwargs, embedded = decode_call(message.envelope)
    assert (args, kwargs) == (["pdf", [1, 2]], {"since": AT, "drawn": 2})
    assert embedded["callbacks"][0]["task"] == "shop.next"
    assert (headers["task"], headers["tenant"]) == ("shop.report", "a")
    assert datetime.fromisoformat(headers["expires"]) == FAR
    assert headers["ignore_result"] is False
    assert (properties["priority"], properties["delivery_mode"]) == (3, 2)
    assert (message.exchange, message.routing_key) == ("", "celery")
    assert message.queue is not None
    assert message.queue.name == "celery"


def test_routes_and_entry_options_determine_destination(celery: Celery) -> None:
    (routed,) = sent(celery, {"task": "shop.routed"})
    (queued,) = sent(celery, {"task": "not.known.here", "options": {"queue": "other", "priority": 7}})
    (keyed,) = sent(celery, {"task": "shop.report", "options": {"exchange": "news", "routing_key": "sport"}})
    assert (routed.routing_key, queued.routing_key) == ("mail", "other")
    assert queued.envelope.properties["priority"] == 7
    assert (keyed.exchange, keyed.routing_key) == ("news", "sport")


def test_operator_route_overrides_project_route(celery: Celery, tmp_path: Path) -> None:
    (tmp_path / "shop.ini").write_text("[route shop.*]\nqueue = theirs\n")
    celery.conf.beat_schedule = {
        "routed": {"task": "shop.routed", "schedule": 60},
        "queued": {"task": "shop.routed", "schedule": 60, "options": {"queue": "own"}},
    }
    app = CeleryApp(celery, "shop")
    app.use_settings(load_settings(config_files=[tmp_path / "shop.ini"], environ={}))
    tasks, _ = periodic_tasks(app, AT)
    assert [task.messages(app, AT)[0].routing_key for task in tasks] == ["theirs", "own"]


def test_task_ids_are_deterministic_uuids(celery: Celery) -> None:
    def ids(at: datetime, interval: float = 60) -> list[str]:
        return [each.envelope.headers["id"] for each in sent(celery, {"task": "shop.report", "schedule": interval}, at)]

    assert ids(AT) == ids(AT) != ids(LATER)
    assert uuid.UUID(ids(AT)[0])
    assert len({*ids(AT, 0.25)}) == 4


def test_subsecond_due_times_become_etas(celery: Celery) -> None:
    messages = sent(celery, {"task": "shop.report", "schedule": 0.5})
    assert [each.envelope.headers["eta"] for each in messages] == [None, "2026-01-30T12:00:00.500000+00:00"]


def test_publish_signals_and_custom_apply_async_take_effect(celery: Celery) -> None:
    told: list[str] = []

    def before(sender: str, headers: dict[str, Any], **_: Any) -> None:
        headers["trace"] = "abc"
        told.append(f"before {sender}")

    def after(sender: str, **_: Any) -> None:
        told.append(f"after {sender}")

    class Seldom(celery.Task):  # type: ignore[name-defined, misc]
        name = "shop.seldom"

        def apply_async(self, *args: Any, **options: Any) -> Any:
            """Send nothing, like a task whose lock is already held."""

    celery.register_task(Seldom())
    signals.before_task_publish.connect(before)
    signals.after_task_publish.connect(after)
    try:
        (message,) = sent(celery, {"task": "shop.report"})
        assert sent(celery, {"task": "shop.seldom"}) == []
    finally:
        signals.before_task_publish.disconnect(before)
        signals.after_task_publish.disconnect(after)
    assert message.envelope.headers["trace"] == "abc"
    assert told == ["before shop.report", "after shop.report"]


def test_tasks_added_in_code_and_backend_cleanup_are_included(celery: Celery) -> None:
    celery.conf.result_expires = 3600
    celery.conf.beat_cron_starting_deadline = 90
    celery.add_periodic_task(10, celery.signature("shop.report", ("code",)), name="early")

    @celery.on_after_finalize.connect
    def late(sender: Celery, **_: Any) -> None:
        sender.add_periodic_task(crontab(hour=7), sender.tasks["shop.report"].s("late"))

    tasks, problems = periodic_tasks(served(celery), AT)
    assert problems == []
    limits = {task.name: task.catch_up_limit for task in tasks}
    assert limits == {"early": None, "shop.report('late')": 90, "celery.backend_cleanup": 90}


def test_invalid_entries_are_reported_and_valid_ones_kept(celery: Celery) -> None:
    class Silent(BaseSchedule):
        """Does not implement ``is_due``."""

    celery.conf.beat_schedule = {
        "silent": {"task": "shop.report", "schedule": Silent()},
        "misspelt": {"task": "shop.report", "shedule": 3},
        "good": {"task": "shop.report", "schedule": 3},
        "none": {"task": "shop.report"},
    }
    tasks, problems = periodic_tasks(served(celery), AT)
    assert [task.name for task in tasks] == ["good"]
    for name, problem in zip(("silent", "misspelt", "none"), problems, strict=True):
        assert problem.startswith(f"Periodic task {name!r} (beat_schedule of shop) is not sent: ")
        assert f"[beat {name}]" in problem


@pytest.mark.parametrize("scheduler", ["celery.beat:PersistentScheduler", "celery.beat.Scheduler"])
def test_builtin_celery_schedulers_are_replaced(celery: Celery, scheduler: str) -> None:
    celery.conf.beat_scheduler = scheduler
    assert periodic_tasks(served(celery), AT) == ([], [])


def test_third_party_scheduler_is_kept(celery: Celery) -> None:
    celery.conf.beat_scheduler = "redbeat.RedBeatScheduler"
    celery.conf.beat_schedule = {"sent by RedBeat": {"task": "shop.report", "schedule": 1}}
    (task,), problems = periodic_tasks(served(celery), AT)
    assert (task.call.task, problems) == ("redbeat.schedulers.RedBeatScheduler", [])


def test_unused_django_celery_beat_logs_one_warning(
    celery: Celery, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "django_celery_beat.models", ModuleType("django_celery_beat.models"))
    for _ in range(2):
        assert periodic_tasks(served(celery), AT) == ([], [])
    assert [each.levelname for each in caplog.records if "--scheduler django" in each.message] == ["WARNING"]


def test_broadcast_entry_is_published_to_fanout_exchange(celery: Celery) -> None:
    celery.conf.task_queues = [Queue("celery"), Broadcast("everyone")]
    (message,) = sent(celery, {"task": "shop.report", "options": {"queue": "everyone"}})
    assert (message.exchange, message.exchange_type, message.queue) == ("everyone", "fanout", None)
    assert not message.mandatory


def test_ini_periodic_task_uses_custom_apply_async(celery: Celery, tmp_path: Path) -> None:
    class Tenant(celery.Task):  # type: ignore[name-defined,misc]
        def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
            return super().apply_async(args, kwargs, **{**options, "headers": {"tenant": "acme"}})

    @celery.task(name="shop.mail", base=Tenant, shared=False)
    def mail(number: int) -> None: ...

    ini = tmp_path / "shop.ini"
    ini.write_text("[beat mail]\ntask = shop.mail\nschedule = every 1m\nargs = [1]\nqueue = letters\n")
    app = CeleryApp(celery, "shop")
    app.use_settings(load_settings(config_files=[ini], environ={}))
    [task], _ = periodic_tasks(app, AT)
    [message] = task.messages(app, AT)
    assert message.envelope.headers["tenant"] == "acme"
    assert (message.envelope.headers["id"], message.routing_key) == ("mail:2026-01-30T12:00:00Z", "letters")
    assert decode_call(message.envelope)[0] == [1]
