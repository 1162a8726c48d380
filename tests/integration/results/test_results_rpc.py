"""The rpc:// backend: results reach the sender's queue in any kind of process, and a missing reader is no error."""

from __future__ import annotations

import gc
import json
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Any

import kombu
import pytest

from greenworker import App
from greenworker.broker import rpc
from greenworker.broker.rpc import RpcResults
from greenworker.errors import BrokerError, ResultsError, ResultTimeoutError, SettingsError
from greenworker.protocol.results import FAILURE, PENDING, STARTED, SUCCESS, ResultMeta, encode_meta
from greenworker.settings import load_settings
from tests.support.greenproc import run_patched, run_python
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import client
from tests.support.worker import Worker, write_ini

NOW = datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC)
BROKERS = ("rabbitmq", "redis")
MakeApp = Callable[..., App]


def meta(task_id: str, result: Any, status: str = SUCCESS, *, reply_to: str | None) -> ResultMeta:
    return ResultMeta(task_id, status, result, date_done=NOW, reply_to=reply_to, correlation_id=task_id)


@pytest.fixture
def make_app(tmp_path: Path) -> Iterator[MakeApp]:
    apps: list[App] = []

    def make(url: str, **results: object) -> App:
        config = write_ini(
            tmp_path / f"{len(apps)}.ini", {"broker": {"url": url}, "results": {"url": "rpc://", **results}}
        )
        apps.append(App("rpc", settings=load_settings(config_files=(config,), environ={})))
        return apps[-1]

    yield make
    for app in apps:
        app.close()


@pytest.fixture(params=BROKERS)
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))


def store_of(app: App) -> RpcResults:
    store = app.results
    assert isinstance(store, RpcResults)
    return store


def test_results_reach_only_the_sender(url: str, make_app: MakeApp) -> None:
    worker, sender, other = (store_of(make_app(url)) for _ in range(3))
    address = sender.reply_to()
    assert other.reply_to() != address == sender.reply_to()
    got: list[Any] = []
    waiting = threading.Thread(target=lambda: got.append(sender.wait("1", 10).result))
    waiting.start()
    worker.store(meta("1", None, STARTED, reply_to=address))
    worker.store(meta("1", "good", reply_to=address))
    waiting.join(10)
    assert got == ["good"]
    with pytest.raises(ResultTimeoutError):
        other.wait("1", 0.3)
    found = sender.get("1")
    assert found is not None and found.result == "good" and found.date_done == NOW
    sender.forget("1")
    assert sender.get("1") is None


def test_missing_reply_queue_is_not_an_error(url: str, make_app: MakeApp, caplog: pytest.LogCaptureFixture) -> None:
    worker = store_of(make_app(url))
    told: list[str] = []
    worker.store(meta("1", "x", reply_to="nobody-has-this-queue"), lambda: told.append("gone"))
    worker.store(meta("2", "x", reply_to=None), lambda: told.append("none"))
    assert worker.flush(10)
    assert sorted(told) == ["gone", "none"]
    assert not [each for each in caplog.records if each.levelname in {"ERROR", "WARNING"}]


def test_redis_reply_key_of_wrong_type_does_not_block_other_results(
    redis_url: str, make_app: MakeApp, caplog: pytest.LogCaptureFixture
) -> None:
    client(redis_url).set("no-queue", "somebody's")
    worker = store_of(make_app(redis_url))
    told: list[str] = []
    worker.store(meta("1", "x", reply_to="no-queue"), lambda: told.append("1"))
    worker.store(meta("2", "x", reply_to="a-queue"), lambda: told.append("2"))
    assert worker.flush(5)
    assert sorted(told) == ["1", "2"]
    assert client(redis_url).llen("a-queue") == 1
    assert "The result of task 1 (SUCCESS" in caplog.text and "no-queue is not a list" in caplog.text


def test_unread_redis_reply_queue_expires(redis_url: str, make_app: MakeApp) -> None:
    worker = store_of(make_app(redis_url, expires="1h"))
    worker.store(meta("1", "x", reply_to="nobody-has-this-queue"))
    assert worker.flush(10)
    assert 3_500 < client(redis_url).ttl("nobody-has-this-queue") <= 3_600


@pytest.mark.parametrize(("persistent", "mode"), [("no", 1), ("yes", 2)])
def test_reply_messages_match_celery_format(rabbitmq_url: str, make_app: MakeApp, persistent: str, mode: int) -> None:
    worker = store_of(make_app(rabbitmq_url, persistent=persistent))
    with kombu.Connection(rabbitmq_url) as connection:
        queue = kombu.Queue("somebody", channel=connection.channel())
        queue.declare()
        worker.store(meta("1", {"a": 1}, reply_to="somebody"))
        assert worker.flush(10)
        message = queue.get()
        assert message is not None
        assert message.content_type == "application/json" and message.content_encoding == "utf-8"
        assert message.properties["correlation_id"] == "1"
        assert message.properties["delivery_mode"] == mode
        keys = ["status", "result", "traceback", "children", "date_done", "task_id"]
        assert list(message.decode()) == keys


def test_reply_queue_is_declared_as_in_celery(rabbitmq: RabbitMQ, rabbitmq_url: str, make_app: MakeApp) -> None:
    from celery import Celery

    app = make_app(rabbitmq_url, expires="1d")
    name = store_of(app).reply_to()
    theirs = Celery("c", broker=rabbitmq_url, backend="rpc://", set_as_current=False).backend.binding
    with kombu.Connection(rabbitmq_url) as connection:
        # The broker would refuse a declaration with different arguments.
        queue = kombu.Queue(
            name, durable=theirs.durable, auto_delete=theirs.auto_delete, expires=theirs.expires, no_declare=False
        )
        queue(connection.channel()).queue_declare()
    app.close()
    with kombu.Connection(rabbitmq_url) as connection:
        channel = connection.channel()
        wait_until(lambda: not exists(connection, name), what="the broker to delete the queue")
        channel.close()


def exists(connection: Any, queue: str) -> bool:
    channel = connection.channel()
    try:
        channel.queue_declare(queue, passive=True)
    except connection.channel_errors:
        return False
    channel.close()
    return True


@pytest.mark.full
def test_a_thousand_waits_share_one_connection(rabbitmq: RabbitMQ, rabbitmq_url: str) -> None:
    run_patched(
        "gevent",
        load_program("results_rpc/shared_connection"),
        rabbitmq_url,
    )


@pytest.mark.environment("kind")
@pytest.mark.full
@pytest.mark.parametrize(
    ("url", "kind"),
    list(product(BROKERS, ["unpatched", "gevent", "eventlet"])),
    indirect=["url"],
)
def test_patched_and_unpatched_clients_get_their_results(kind: str, url: str, tmp_path: Path) -> None:
    """End to end: a worker process, and a client of each kind with many concurrent calls."""
    source = load_program("results_rpc/any_process")
    ini = {"broker": {"url": url}, "results": {"url": "rpc://"}}
    with Worker(tmp_path, app="tests.support.tasks:app", ini=ini):
        printed = run_python(source, url) if kind == "unpatched" else run_patched(kind, source, url)
    assert printed == "well\n"


def test_results_arrive_after_reconnect(
    rabbitmq: RabbitMQ, rabbitmq_url: str, make_app: MakeApp, caplog: pytest.LogCaptureFixture
) -> None:
    worker, sender = store_of(make_app(rabbitmq_url)), store_of(make_app(rabbitmq_url))
    address = sender.reply_to()
    rabbitmq.evaluate('[rabbit_networking:close_connection(P, "test") || P <- rabbit_networking:connections()], ok.')
    wait_until(lambda: "Cannot receive results" in caplog.text, what="the loss to be noticed")
    assert sender.reply_to() == address
    worker.store(meta("1", "good", reply_to=address))
    assert sender.wait("1", 10).result == "good"


def test_sending_fails_where_no_reply_queue_can_be_declared(make_app: MakeApp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("greenworker.broker.rpc.READY_TIMEOUT", 0.5)
    app = make_app("amqp://127.0.0.1:1//")
    with pytest.raises(BrokerError, match="queue for results"):
        app.send_task("shop.add", [1, 1])


def test_reading_evicted_result_raises(make_app: MakeApp, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache is bounded by count and by size, and a reader must not wait for a result that was evicted."""
    monkeypatch.setattr(rpc, "MAX_CACHED_REPLIES", 50)
    monkeypatch.setattr(rpc, "MAX_CACHED_BYTES", 100_000)
    app = make_app("amqp://127.0.0.1:1//")

    def come(task_id: str, result: object, status: str = SUCCESS) -> None:
        document = json.dumps(encode_meta(meta(task_id, result, status, reply_to=None)))
        store_of(app)._on_reply(task_id, document, "application/json", "utf-8")

    come("begun", None, STARTED)
    for number in range(200):
        come(str(number), number)
    assert app.AsyncResult("150").get(timeout=1) == 150
    for read in (app.AsyncResult("149").get, app.AsyncResult("149").ready):
        with pytest.raises(ResultsError, match="149 arrived but was evicted"):
            read()
    assert app.AsyncResult("begun").state == PENDING, "its result is still to come"
    come("large", "x" * 99_000)
    assert len(store_of(app)._cache) < 20
    come("larger", "x" * 200_000)
    assert app.AsyncResult("larger").ready(), "the latest is kept, whatever its size"
    assert len(store_of(app)._cache) == 1
    come("149", "again")  # from a redelivered task
    assert app.AsyncResult("149").get(timeout=1) == "again"


def test_raised_failure_does_not_keep_caller_frames_alive(make_app: MakeApp) -> None:
    """A raised exception has a traceback, which references a web request's frames and everything in them."""
    app = make_app("amqp://127.0.0.1:1//")
    document = json.dumps(encode_meta(meta("1", ValueError("x"), FAILURE, reply_to=None)))
    store_of(app)._on_reply("1", document, "application/json", "utf-8")

    def handle() -> weakref.ref[Any]:
        request = threading.Event()  # any object that supports weak references
        with pytest.raises(ValueError, match="x"):
            app.AsyncResult("1").get(timeout=1)
        return weakref.ref(request)

    request = handle()
    gc.collect()
    assert request() is None


def test_late_state_does_not_overwrite_success(rabbitmq_url: str, make_app: MakeApp) -> None:
    worker, sender = store_of(make_app(rabbitmq_url)), store_of(make_app(rabbitmq_url))
    address = sender.reply_to()
    for status, result in ((SUCCESS, "good"), (STARTED, None), (FAILURE, ValueError("late"))):
        worker.store(meta("1", result, status, reply_to=address))
    worker.store(meta("2", "last", reply_to=address))
    sender.wait("2", 10)
    found = sender.get("1")
    assert found is not None and (found.status, found.result) == (SUCCESS, "good")


def test_invalid_reply_is_logged_and_wait_continues(
    rabbitmq_url: str, make_app: MakeApp, caplog: pytest.LogCaptureFixture
) -> None:
    worker, sender = store_of(make_app(rabbitmq_url)), store_of(make_app(rabbitmq_url))
    address = sender.reply_to()
    with kombu.Connection(rabbitmq_url) as connection:
        producer = connection.Producer()
        producer.publish("junk", routing_key=address, content_type="text/plain", content_encoding="utf-8")
        producer.publish({"a": 1}, routing_key=address, serializer="json")
        producer.publish(["x"], routing_key=address, serializer="pickle")
    worker.store(meta("1", "good", reply_to=address))
    assert sender.wait("1", 10).result == "good"
    assert caplog.text.count("reply queue is not a result") == 3


def test_task_can_read_result_of_its_subtask(rabbitmq_url: str, tmp_path: Path, make_app: MakeApp) -> None:
    files = {"nested.py": load_program("results_rpc/subtasks")}
    ini = {"broker": {"url": rabbitmq_url}, "results": {"url": "rpc://"}}
    app = make_app(rabbitmq_url)
    with Worker(tmp_path, app="nested:app", ini=ini, files=files):
        begun = time.monotonic()
        assert app.send_task("outer", [4]).get(timeout=20) == 9
        assert time.monotonic() - begun < 10


def test_rpc_is_rejected_on_embedded_broker(make_app: MakeApp, tmp_path: Path) -> None:
    app = make_app(f"sqlite:///{tmp_path}/broker.db")
    with pytest.raises(SettingsError, match="rpc:// needs RabbitMQ, Redis or PostgreSQL"):
        _ = app.results
