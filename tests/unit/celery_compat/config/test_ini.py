"""The INI file generated from a Celery project preserves its behaviour and notes the settings it cannot express."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.app.defaults import DEFAULTS
from celery.schedules import crontab, solar
from kombu import Exchange, Queue
from kombu.common import Broadcast

from greenworker.base.clock import SystemClock
from greenworker.celery_compat.app import CeleryApp
from greenworker.celery_compat.config.ini import for_ini
from greenworker.execution.isolation.modes import Modes
from greenworker.settings import Settings, load_settings
from greenworker.settings.printing import given_text
from greenworker.worker.beat.timetable import periodic_tasks

TASKS = {"shop.mail": {}, "shop.log": {"queue": "mail"}, "shop.log2": {}, "shop.print": {"priority": 2}}


def router(name: str, args: Any, kwargs: Any, options: Any, task: Any = None, **others: Any) -> str | None:
    return "mail" if args and args[0] == "mail" else None


PROJECTS: Mapping[str, tuple[Mapping[str, Any], str | None]] = {
    "nothing": ({}, None),
    "new names": (
        {
            "broker_url": ["redis://:p%40ss@a/1", "redis://b/1"],
            "broker_transport_options": {"visibility_timeout": 7200, "global_keyprefix": "shop"},
            "result_backend": "redis://:pass@c:6379/2",
            "result_expires": timedelta(hours=2),
            "task_time_limit": 60,
            "task_acks_late": True,
            "timezone": "Europe/Berlin",
            "worker_concurrency": 500,
            "worker_disable_rate_limits": True,
        },
        None,
    ),
    "old names": ({"BROKER_URL": "amqp://u:p@h/v", "CELERYD_CONCURRENCY": 7, "CELERY_ACKS_LATE": True}, None),
    "Django's": (
        {
            "CELERY_BROKER_URL": "amqp://u:p@h//",
            "CELERY_RESULT_BACKEND": "cache+memory://",
            "CELERY_TASK_DEFAULT_QUEUE": "shop",
            "CELERY_TASK_ROUTES": {"shop.mail": "mail"},
        },
        "CELERY",
    ),
    "TLS": (
        {"broker_url": "amqp://h", "broker_use_ssl": True, "result_backend": "rediss://r?ssl_cert_reqs=none"},
        None,
    ),
    "exchanges": ({"task_routes": {"shop.mail": {"exchange": "media", "routing_key": "m"}, "shop.*": "all"}}, None),
    "broadcast": ({"task_queues": [Queue("celery"), Broadcast("everyone")]}, None),
    "two brokers": ({"broker_read_url": "amqp://r", "broker_write_url": "amqp://w"}, None),
    "objects": (
        {
            "broker_url": "amqp://h",
            "task_queues": [
                Queue("celery"),
                Queue("mail", Exchange("media"), routing_key="media.mail"),
                Queue("logs", Exchange("logs", type="topic"), "logs.#", queue_arguments={"x-queue-type": "quorum"}),
                Queue("first", max_priority=9, message_ttl=30),
                Queue("odd", Exchange("odd", durable=False)),
            ],
            "task_routes": (
                {"shop.mail": {"queue": "mail", "priority": 3}, "shop.l*": "logs", re.compile(r"shop\.p"): "first"},
                router,
                {"shop.*": "odd"},
            ),
            "task_annotations": {"shop.mail": {"rate_limit": "10/m"}, "shop.log": {"rate_limit": 5, "max_retries": 1}},
            "beat_schedule": {
                "nightly": {"task": "shop.mail", "schedule": crontab(hour=3, minute=0), "args": (1, "a")},
                "often": {"task": "shop.log", "schedule": timedelta(minutes=5), "options": {"expires": 60}},
                "twice": {"task": "shop.log", "schedule": 0.5},
                "late": {"task": "shop.log", "schedule": 60, "options": {"headers": {"a": 1}}},
                "sun": {"task": "shop.log", "schedule": solar("sunset", 52, 13)},
            },
        },
        None,
    ),
}


@pytest.fixture(autouse=True)
def _no_urls_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("BROKER_URL", "RESULT_BACKEND", "CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"):
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)


def served(project: str, *files: Path) -> CeleryApp:
    """Return the project as loaded by a worker that reads ``files``."""
    values, namespace = PROJECTS[project]
    celery = Celery("shop", set_as_current=False)
    celery.config_from_object(SimpleNamespace(**values), namespace=namespace)
    for name in [name for name in celery.tasks if not name.startswith("celery.")]:
        del celery.tasks[name]  # Celery apps share tasks, including those of other tests
    for name, options in TASKS.items():
        celery.task(name=name, shared=False, **options)(work)
    app = CeleryApp(celery, "shop")
    app.use_settings(load_settings(config_files=files, environ={"HOME": "/home/someone"}))
    return app


def work(*args: Any) -> None:
    """The body of every task. It never runs."""


def written(app: CeleryApp, folder: Path) -> Path:
    settings, _ = for_ini(app)
    file = folder / "shop.ini"
    file.write_text(given_text(settings, masked=False))
    return file


def what_a_worker_does(app: CeleryApp) -> Mapping[str, Any]:
    """Return the app's settings, queues, routes and periodic tasks in comparable form."""
    settings = app.settings
    sections = {field.name: getattr(settings, field.name) for field in fields(Settings)}
    for of_their_own in ("queues", "routes", "limits", "periodic", "origins", "files", "make_kombu"):
        del sections[of_their_own]
    sections["task"] = replace(settings.task, isolation=Modes(app).default.isolation)  # the file spells out auto
    queues = {name: replace(app.queue_spec(name), entity=None) for name in app.celery.amqp.queues}
    routes = {
        (name, args): [
            (each.queue and each.queue.name, each.exchange, each.routing_key, each.envelope.properties["priority"])
        ]
        for name in (*TASKS, "elsewhere.task")
        for args in ((), ("mail",))
        for each in [app.prepare(name, args, {}, {})]
    }
    tasks, problems = periodic_tasks(app, SystemClock().utcnow())
    conf = {
        name: app.celery.conf[name] for name in DEFAULTS if not name.startswith(("broker_", "task_queues", "beat_"))
    }
    conf["result_backend"] = conf["result_backend"] or "disabled"  # both mean no backend
    if conf["worker_concurrency"] is None:  # the file has the default, which the project then sees
        conf["worker_concurrency"] = int(settings.worker.concurrency)
    if isinstance(conf["result_expires"], timedelta):
        conf["result_expires"] = conf["result_expires"].total_seconds()
    periodic = sorted((type(each).__name__, each.name, each.schedule.words, dict(each.call)) for each in tasks)
    return {"sections": sections, "queues": queues, "routes": routes, "periodic": periodic, "problems": problems} | conf


@pytest.mark.parametrize("project", sorted(PROJECTS.keys() - {"broadcast"}))
def test_generated_ini_preserves_worker_behaviour(project: str, tmp_path: Path) -> None:
    before = served(project)
    after = served(project, written(before, tmp_path))
    assert what_a_worker_does(after) == what_a_worker_does(before)
    assert "celery." not in "".join(after.settings.periodic), "greenworker's own App has no such task"


def test_native_app_keeps_celerys_concurrency(tmp_path: Path) -> None:
    file = written(served("nothing"), tmp_path)
    assert load_settings(config_files=[file], environ={"HOME": "/home/someone"}).worker.concurrency == os.cpu_count()


def test_broadcast_queue_is_written_by_its_alias(tmp_path: Path) -> None:
    """The real queue name is generated per process."""
    file = written(served("broadcast"), tmp_path)
    assert "\nqueues = celery, everyone\n" in file.read_text()
    consumed = served("broadcast", file).celery.amqp.queues.consume_from.values()
    assert [queue.exchange.name for queue in consumed] == ["celery", "everyone"]


@pytest.mark.parametrize(
    ("project", "expected"),
    [
        ("nothing", []),
        ("exchanges", ["task_routes: shop.mail: [route PATTERN] cannot name an exchange"]),
        ("broadcast", ["task_queues: everyone is a broadcast"]),
        ("new names", []),
        ("old names", []),
        ("Django's", ["result_backend: [results] url cannot express this value, so it stays in the project"]),
        ("two brokers", ["broker_read_url: ", "broker_write_url: there is one [broker] url for reading and writing"]),
        (
            "objects",
            [
                "beat_schedule: late (every 1m)",
                "beat_schedule: sun (solar: sunset",
                "beat_schedule: twice (every 0.5s)",
                "task_annotations: shop.log: max_retries can only be set in the project",
                "task_queues: the exchange of queue odd has options that [queue NAME] cannot express",
                "task_routes: router routes each call dynamically",
                r"task_routes: shop\.p: not a valid [route PATTERN]",
            ],
        ),
    ],
)
def test_inexpressible_setting_gets_a_remark(project: str, expected: Sequence[str]) -> None:
    remarks = [f"{name}: {text}" for name, text in for_ini(served(project))[1]]
    assert [remark[: len(start)] for remark, start in zip(remarks, expected, strict=True)] == expected


def test_unmapped_celery_settings_get_a_remark() -> None:
    """No setting of the project is dropped silently."""
    values = {"worker_pool_restarts": True, "task_protocol": 1, "security_key": "k", "result_extended": True}
    values |= {"broker_transport_options": {"region": "x"}, "worker_direct": True, "task_compression": "lzma"}
    app = served("nothing")
    app.celery.conf.update(values)
    assert {name for name, _ in for_ini(app)[1]} == set(values)


def test_file_keeps_a_prefork_projects_tasks_in_children_for_an_app(tmp_path: Path) -> None:
    file = written(served("nothing"), tmp_path)
    assert load_settings(config_files=(file,), environ={}).task.isolation == "process"
