"""What a task publishes survives a broker outage and a busy event loop, in both kinds of app."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from celery import chord

from greenworker.broker.replacer import MAX_ACKED
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, amqp_channel
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer
from tests.support.tiers import quick_only
from tests.support.worker import Worker

full = pytest.mark.full
each_place = pytest.mark.parametrize("thread_safe", quick_only([True, False], True), ids=["green", "child"])
OUTAGE = 1.5  # seconds; kombu's producer gives up after less than one
LONG_OUTAGE = 12.0  # the default publish_timeout is 10


def worker_of(
    scene: Scene, kind: str, url: str | None = None, settings: dict | None = None, thread_safe: bool = True, **sections
) -> Worker:
    url = url or scene.url
    environ = {"BROKER": url, "SETTINGS": json.dumps(settings or {})}
    if scene.results_url != "none":
        environ["BACKEND"] = scene.results_url
    sections["broker"] = {"url": url, **sections.get("broker", {})}
    sections.setdefault("worker", {"concurrency": 100})
    sections["task"] = {"thread_safe": thread_safe, **sections.get("task", {})}
    return scene.worker(app=f"tests.support.task_modules.publishing_tasks:{kind}", environ=environ, **sections)


def wait_for(scene: Scene, event: str, count: int, timeout: float = 40.0) -> None:
    wait_until(lambda: len(scene.ids(event)) >= count, timeout, f"{count} times {event}", scene.journal.lines)


def errors(scene: Scene) -> list[str]:
    return [line["text"] for line in scene.journal.lines() if line["event"] == "error"]


def start_all(scene: Scene, kind: str, gate: Path) -> list[str]:
    """Start one task for each way to publish; they wait at the gate."""
    names = ["parent", "retry", "autoretry", "other_ways"]
    if kind == "celery":
        names += ["replace", "replace_with_chord"]
    ids = [scene.celery.send_task(f"shop.{name}", (str(gate),)).id for name in names]
    wait_for(scene, "waiting", len(ids))
    return ids


def assert_all_done(scene: Scene, ids: list[str], kind: str) -> None:
    wait_for(scene, "done", len(ids))
    assert sorted(scene.ids("done")) == sorted(ids)
    wait_for(scene, "child", 5 if kind == "celery" else 3)
    assert scene.dead_letters() == []


@contextmanager
def memory_alarm(server: RabbitMQ) -> Iterator[None]:
    server.evaluate("rabbit_alarm:set_alarm({{resource_limit, memory, node()}, []}).")
    try:
        yield
    finally:
        server.evaluate("rabbit_alarm:clear_alarm({resource_limit, memory, node()}).")


@pytest.mark.quick_cases("celery")
@pytest.mark.parametrize(
    ("kind", "acks_late", "pool", "outage"),
    [
        ("celery", False, "gevent", OUTAGE),
        ("app", True, "gevent", OUTAGE),
        pytest.param("celery", True, "gevent", OUTAGE, marks=full),
        pytest.param("app", True, "gevent", LONG_OUTAGE, marks=full),
        pytest.param("celery", False, "gevent", 30.0, marks=full),  # longer than Celery retries its result backend
        pytest.param("celery", False, "threads", OUTAGE, marks=full),
        pytest.param("celery", True, "eventlet", OUTAGE, marks=full),
    ],
)
def test_publish_survives_redis_restart(
    open_scene: OpenScene, tmp_path: Path, *, kind: str, acks_late: bool, pool: str, outage: float
) -> None:
    """Redis is the result backend, too."""
    with RedisServer(tmp_path / "redis", append_only=True) as server:
        scene, gate = open_scene(url=server.url(), results=server.url(1)), tmp_path / "gate"
        options = {"concurrency": 20, "pool": pool}
        with worker_of(scene, kind, settings={"task_acks_late": acks_late}, worker=options):
            ids = start_all(scene, kind, gate)
            server.stop()
            gate.touch()
            wait_for(scene, "publishing", len(ids))
            time.sleep(outage)
            server.start()
            assert_all_done(scene, ids, kind)


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "acks_late", "thread_safe"),
    [("celery", False, False), ("celery", False, True), ("celery", True, True), ("app", True, True)],
)
def test_publish_survives_rabbitmq_outage(
    open_scene: OpenScene, tmp_path: Path, kind: str, acks_late: bool, thread_safe: bool
) -> None:
    scene, gate = open_scene("rabbitmq", results="redis"), tmp_path / "gate"
    proxy = scene.proxy()
    with worker_of(scene, kind, scene.through(proxy), {"task_acks_late": acks_late}, thread_safe):
        ids = start_all(scene, kind, gate)
        proxy.refuse()
        proxy.cut()
        gate.touch()
        wait_for(scene, "publishing", len(ids))
        time.sleep(OUTAGE if kind == "celery" else LONG_OUTAGE)
        proxy.refuse(False)
        wait_until(lambda: set(scene.ids("done")) == set(ids), 40, "all tasks", scene.journal.lines)
        assert errors(scene) == []
        assert scene.dead_letters() == []


@pytest.mark.full
@each_place
def test_short_publish_timeout_fails_calls_but_not_retries(
    open_scene: OpenScene, tmp_path: Path, thread_safe: bool
) -> None:
    scene, gate = open_scene("redis"), tmp_path / "gate"
    proxy = scene.proxy()
    with worker_of(scene, "celery", scene.through(proxy), thread_safe=thread_safe, broker={"publish_timeout": "300ms"}):
        retried = scene.celery.send_task("shop.retry", (str(gate),)).id
        scene.celery.send_task("shop.parent", (str(gate),))
        wait_for(scene, "waiting", 2)
        proxy.refuse()
        proxy.cut()
        gate.touch()
        wait_for(scene, "error", 1)
        assert errors(scene)[0].startswith("not published: broker redis://")
        tries = proxy.accepted
        wait_until(lambda: proxy.accepted > tries + 5, 30, "more tries than fit into the timeout")
        proxy.refuse(False)
        wait_for(scene, "done", 1)
        assert scene.ids("done") == [retried]


@pytest.mark.full
@each_place
def test_publish_through_kombu_survives_outage(open_scene: OpenScene, tmp_path: Path, thread_safe: bool) -> None:
    """With another URL for writing, the project's own producer is used."""
    scene, gates = open_scene("rabbitmq"), {name: tmp_path / name for name in ("shop.parent", "shop.retry")}
    proxy = scene.proxy()
    urls = {"broker_read_url": scene.url, "broker_write_url": scene.through(proxy)}
    environ = {**scene.journal.environ, "SETTINGS": json.dumps(urls)}
    ini = {"task": {"thread_safe": thread_safe}}
    with Worker(tmp_path, app="tests.support.task_modules.publishing_tasks:celery", ini=ini, environ=environ):
        ids = [scene.celery.send_task(name, (str(gate),)).id for name, gate in gates.items()]
        wait_for(scene, "waiting", 2)
        proxy.refuse()
        # Order matters: kombu retries connecting forever, until the first publish has set its retry policy.
        gates["shop.parent"].touch()
        wait_until(lambda: proxy.accepted, 30, "the first try")
        gates["shop.retry"].touch()
        wait_for(scene, "publishing", 2)
        tries = proxy.accepted
        wait_until(lambda: proxy.accepted > tries + 20, 30, "more tries than kombu makes by itself")
        proxy.refuse(False)
        wait_for(scene, "done", 2)
        assert sorted(scene.ids("done")) == sorted(ids)


@pytest.mark.full
@pytest.mark.parametrize(
    ("broker", "kind"),
    [
        ("redis", "celery"),
        pytest.param("rabbitmq", "app", marks=pytest.mark.full),
        pytest.param("redis", "app", marks=full),
        pytest.param("rabbitmq", "celery", marks=full),
    ],
)
def test_cpu_bound_tasks_do_not_use_up_publish_timeout(
    open_scene: OpenScene, tmp_path: Path, broker: str, kind: str
) -> None:
    """One iteration of the event loop takes 0.4 s, and opening a connection takes several."""
    scene, gate, end = open_scene(broker), tmp_path / "gate", tmp_path / "end"
    with worker_of(scene, kind, broker={"publish_timeout": "2s"}, task={"isolation": "green"}):
        scene.send("shop.parent", str(gate), 3, count=60)
        wait_for(scene, "waiting", 60)
        scene.send("shop.compute", str(end), 20)
        wait_for(scene, "computing", 1)
        gate.touch()
        wait_until(lambda: len(scene.ids("done") + errors(scene)) == 60, 45, "the end of all callers")
        end.touch()
        assert errors(scene) == []
        wait_for(scene, "child", 180)
        assert len(set(scene.ids("child"))) == len(scene.ids("child")) == 180


@pytest.mark.full  # the quick tier has the guarantee memory_alarm, and an alarm test below
@pytest.mark.parametrize("kind", ["celery", pytest.param("app", marks=full)])
def test_publish_survives_memory_alarm(open_scene: OpenScene, rabbitmq: RabbitMQ, tmp_path: Path, kind: str) -> None:
    scene, gate = open_scene("rabbitmq"), tmp_path / "gate"
    with worker_of(scene, kind):
        scene.send("shop.parent", str(gate), count=10)
        wait_for(scene, "waiting", 10)
        with memory_alarm(rabbitmq):
            gate.touch()
            wait_for(scene, "publishing", 10)
            time.sleep(LONG_OUTAGE)
        wait_for(scene, "done", 10)
        wait_for(scene, "child", 10)
    assert len(scene.ids("child")) == 10


@full
def test_early_acked_retries_do_not_pile_up_in_the_worker(
    open_scene: OpenScene, rabbitmq: RabbitMQ, tmp_path: Path
) -> None:
    scene, gate, count = open_scene("rabbitmq"), tmp_path / "gate", 2 * MAX_ACKED
    with worker_of(scene, "app", worker={"concurrency": 50}, task={"isolation": "green", "acks_late": False}):
        scene.send("shop.autoretry", str(gate), count=count)
        wait_for(scene, "waiting", 50)
        with memory_alarm(rabbitmq):
            gate.touch()
            wait_for(scene, "publishing", MAX_ACKED, 120)
            time.sleep(3)
            assert len(scene.ids("publishing")) <= MAX_ACKED + 100
        wait_for(scene, "done", count, 120)


@pytest.mark.full
def test_unconfirmed_message_is_reported_as_possibly_delivered(
    open_scene: OpenScene, rabbitmq: RabbitMQ, tmp_path: Path
) -> None:
    scene, gate = open_scene("rabbitmq"), tmp_path / "gate"
    with worker_of(scene, "app", broker={"publish_timeout": "2s"}):
        scene.send("shop.parent", str(gate))
        wait_for(scene, "waiting", 1)
        with memory_alarm(rabbitmq):
            gate.touch()
            wait_for(scene, "error", 1)
    assert errors(scene)[0].startswith("not confirmed; it may still be delivered: the broker is not accepting")


@pytest.mark.full
def test_nack_is_retried_without_blocking_other_tasks(open_scene: OpenScene, tmp_path: Path) -> None:
    """A full queue nacks a message, as a quorum queue without a leader does."""
    limit = {"x-max-length": 1, "x-overflow": "reject-publish"}
    scene, gate = open_scene("rabbitmq", results="redis"), tmp_path / "gate"
    gate.touch()
    with amqp_channel(scene.url) as channel:
        channel.queue_declare("full", durable=True, auto_delete=False, arguments=limit)
    scene.celery.send_task("shop.child", queue="full", declare=[])
    with worker_of(scene, "celery", broker={"publish_connections": 1}, worker={"queues": "celery"}) as worker:
        body = scene.celery.signature("shop.last", queue="full")
        result = chord([scene.celery.signature("shop.child")], body, app=scene.celery).delay()
        worker.wait_for_line(r"is still being retried: .*basic\.nack", 30)
        scene.celery.send_task("shop.parent", (str(gate),)).get(timeout=20)
        assert errors(scene) == []
        scene.celery.control.add_consumer("full")
        assert result.get(timeout=20) == "last"


@each_place
def test_the_state_of_a_run_does_not_overwrite_that_of_its_retry(open_scene: OpenScene, thread_safe: bool) -> None:
    scene = open_scene("redis", results="redis")
    with worker_of(scene, "celery", thread_safe=thread_safe) as worker:
        result = scene.celery.send_task("shop.retry_then_fail")
        worker.wait_for_line("second run")
        assert worker.stop() == 0
    assert result.state == "FAILURE"


@each_place
def test_a_retry_that_cannot_be_encoded_fails_its_task(open_scene: OpenScene, thread_safe: bool) -> None:
    scene = open_scene("rabbitmq", results="redis")
    with worker_of(scene, "celery", thread_safe=thread_safe):
        error = scene.celery.send_task("shop.unsendable_retry").get(timeout=20, propagate=False)
    assert "expected a value that AMQP can represent" in str(error)


@each_place
def test_redelivered_replacement_is_not_mistaken_for_replaced_task(open_scene: OpenScene, thread_safe: bool) -> None:
    """Both have the same id and no retries."""
    scene = open_scene("rabbitmq", results="redis")
    proxy = scene.proxy()
    with worker_of(
        scene, "celery", scene.through(proxy), thread_safe=thread_safe, worker={"queues": "celery"}
    ) as worker:
        result = scene.celery.send_task("shop.replace_elsewhere")
        with amqp_channel(scene.url) as channel:
            channel.queue_declare("later", durable=True, auto_delete=False)
            wait_until(lambda: channel.basic_get("later"), 20, "the replacement")  # requeued when the channel closes
        proxy.cut()
        worker.wait_for_line("Connection to the broker lost")
        wait_until(lambda: scene.celery.control.add_consumer("later", reply=True, limit=1), 20, "a reply")
        assert result.get(timeout=20) == "last"
