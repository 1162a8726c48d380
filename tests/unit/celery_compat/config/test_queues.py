"""Translation of a Celery project's queues, routes and broker settings."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Exchange, Queue
from kombu.common import Broadcast

from greenworker.celery_compat.app import CeleryApp
from greenworker.celery_compat.config.queues import with_queues
from greenworker.celery_compat.config.servers import with_broker
from greenworker.errors import AppError, SettingsError
from greenworker.settings import Settings, load_settings

URL_VARIABLES = ("BROKER_URL", "CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
TOPICS = Exchange("topics", type="topic")


@pytest.fixture(autouse=True)
def _no_urls_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in URL_VARIABLES:
        monkeypatch.delenv(name, raising=False)


def project(**conf: Any) -> Celery:
    app = Celery("shop", broker=conf.pop("broker", "amqp://broker.invalid"), set_as_current=False)
    app.conf.update(conf)
    return app


def operators(**environ: str) -> Settings:
    return load_settings(environ={f"GREENWORKER_{name}": value for name, value in environ.items()})


def served(celery: Celery, folder: Path | None = None, ini: str = "") -> CeleryApp:
    files = []
    if folder is not None:
        files = [folder / "shop.ini"]
        files[0].write_text(ini)
    app = CeleryApp(celery, "shop")
    app.use_settings(load_settings(config_files=files, environ={}))
    return app


# --- which queues are consumed


@pytest.mark.parametrize(
    ("conf", "environ", "taken"),
    [
        ({}, {}, ("celery",)),
        ({"task_default_queue": "own"}, {}, ("own",)),
        ({"task_queues": [Queue("a"), Queue("b")]}, {}, ("a", "b")),
        ({"task_queues": {"a": {"exchange": "x"}, "b": {}}}, {}, ("a", "b")),
        ({"task_queues": [Queue("a"), Queue("b")]}, {"WORKER_QUEUES": "b,new"}, ("b", "new")),
        ({"task_queues": [Queue("a"), Queue("b")]}, {"WORKER_EXCLUDE_QUEUES": "a"}, ("b",)),
        ({"task_queues": [Broadcast("all", queue="all.1")]}, {"WORKER_QUEUES": "all"}, ("all.1",)),
        ({"worker_direct": True}, {"WORKER_NAME": "w@here"}, ("celery", "w@here.dq2")),
    ],
)
def test_worker_consumes_same_queues_as_celery(
    conf: dict[str, Any], environ: dict[str, str], taken: tuple[str, ...]
) -> None:
    celery = project(**conf)
    assert with_queues(operators(**environ), celery).worker.queues == taken
    assert tuple(queue.name for queue in celery.amqp.queues.consume_from.values()) == taken


def test_undeclared_queue_is_an_error_without_create_missing_queues() -> None:
    celery = project(task_queues=[Queue("a")], task_create_missing_queues=False)
    with pytest.raises(SettingsError, match="queue typo is not in task_queues"):
        with_queues(operators(WORKER_QUEUES="typo"), celery)
    app = served(celery)
    with pytest.raises(SettingsError, match="queue typo"):
        app.queue_spec("typo")
    with pytest.raises(AppError, match="typo"):
        app.prepare("shop.add", (), {}, {"queue": "typo"})


def test_ini_queue_section_overrides_only_its_own_keys(tmp_path: Path) -> None:
    queue = Queue("work", TOPICS, routing_key="work.#", queue_arguments={"x-max-length": 9}, max_priority=3)
    app = served(project(task_queues=[queue]), tmp_path, "[queue work]\nmax_priority = 7\nweight = 2\n")
    spec = app.queue_spec("work")
    assert (spec.weight, spec.max_priority, dict(spec.arguments)) == (2, 7, {"x-max-length": 9, "x-max-priority": 7})
    assert (spec.exchange, spec.routing_key) == ("topics", "work.#")
    # Celery's client in this process must declare the same queue as greenworker.
    assert app.celery.amqp.queues["work"] is spec.entity


# --- routing


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
@pytest.mark.parametrize(
    ("task", "options"),
    [
        ("shop.plain", {}),
        ("shop.mailed", {}),
        ("news.today", {}),
        ("news.today", {"routing_key": "news.sport"}),
        ("shop.asked", {}),
        ("shop.own", {}),
        ("shop.plain", {"queue": "mail"}),
        ("shop.plain", {"queue": "topical"}),
        ("shop.plain", {"exchange": "elsewhere", "routing_key": "key"}),
        ("shop.to_object", {}),
    ],
)
def test_call_is_routed_like_celery_client(task: str, options: dict[str, Any]) -> None:
    celery = project(
        task_queues=[Queue("celery"), Queue("mail", Exchange("post"), "stamp"), Queue("topical", TOPICS, "news.#")],
        task_routes=(
            lambda name, *_, **__: "asked" if name == "shop.asked" else None,
            {
                "shop.mailed": "mail",
                "news.*": {"queue": "topical", "priority": 4, "delivery_mode": 1},
                "shop.to_object": {"queue": Queue("object", TOPICS, "object")},
            },
        ),
    )

    @celery.task(name="shop.own", priority=6, shared=False)
    def own() -> None: ...

    app = served(celery)
    found = app.prepare(task, (), {}, options)
    sender = celery.tasks[task].apply_async if task in celery.tasks else lambda **given: celery.send_task(task, **given)
    (expected,) = app.capture_messages(lambda producer: sender(producer=producer, **options), {})
    assert (found.exchange, found.routing_key) == (expected.exchange, expected.routing_key)
    assert found.envelope.properties["priority"] == expected.envelope.properties["priority"]


# --- brokers


def urls_of(celery: Celery, **environ: str) -> tuple[str, ...]:
    return with_broker(operators(**environ), celery).broker.url


def test_broker_urls_get_credentials_and_keep_failover_order() -> None:
    celery = project(broker="amqp://one//;amqp://two/v", broker_user="me", broker_password="secret")
    assert urls_of(celery) == ("amqp://me:secret@one:5672//", "amqp://me:secret@two:5672/v")
    assert urls_of(project(broker="sqla+sqlite:////tmp/broker.db")) == ("sqla+sqlite:////tmp/broker.db",)


def test_sentinel_urls_and_transport_options_merge_into_one_url() -> None:
    options = {"master_name": "main", "sentinel_kwargs": {"password": "p&w"}}
    celery = project(broker="sentinel://:pw@a:1;sentinel://b:2/3", broker_transport_options=options)
    assert urls_of(celery) == ("sentinel://:pw@a:1;b:2/3?master_name=main&sentinel_password=p%26w",)


@pytest.mark.parametrize(
    ("conf", "why"),
    [
        ({"broker_transport_options": {"visibility_timeout": 60, "socket_timeout": 3}}, None),
        ({"broker_transport_options": {"priority_steps": [0, 3, 6, 9], "sep": "\x06\x16"}}, None),
        ({"broker_transport_options": {"priority_steps": [0, 5], "global_keyprefix": "shop:"}}, None),
        ({"broker_transport_options": {"priority_steps": [0, 255]}}, "priority_steps"),
        ({"broker_transport_options": {"queue_order_strategy": "sorted"}}, "queue_order_strategy"),
        ({"task_queues": [Broadcast("all", queue="all.1")]}, "fanout exchange of queue all.1"),
    ],
)
def test_unsupported_redis_options_fall_back_to_kombu(
    conf: dict[str, Any], why: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        (url,) = urls_of(project(broker="redis://:secret@broker.invalid/1", **conf))
    assert url == ("" if why is None else "kombu+") + "redis://:secret@broker.invalid:6379/1"
    assert len(caplog.messages) == (0 if why is None else 1)
    assert why is None or why in caplog.text
    assert "secret" not in caplog.text


def test_priority_queue_order_strategy_maps_to_strict_order() -> None:
    celery = project(broker="redis://broker.invalid", broker_transport_options={"queue_order_strategy": "priority"})
    settings = with_broker(operators(), celery)
    assert (settings.worker.queue_order, settings.broker.url) == ("strict", ("redis://broker.invalid:6379//",))
    assert with_broker(operators(WORKER_QUEUE_ORDER="weighted"), celery).worker.queue_order == "weighted"
