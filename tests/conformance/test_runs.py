"""What a task may count on around its run in Celery holds here too, in a child and green."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress
from typing import Any

import pytest
from celery import chord, uuid

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, waiting_on
from tests.support.worker import Worker

PROJECT = "tests.programs.differential.runs"
FULL = pytest.mark.full
CELERY_POOLS = {"celery prefork": "prefork", "celery gevent": "gevent"}
FLAGS = {"child": [], "green": ["--thread-safe"], "gevent": ["-P", "gevent"]}


def on(*workers: str) -> Any:
    """Run a test with each of these workers. Only the first is in the quick tier."""
    first, *others = workers
    return pytest.mark.parametrize("kind", [first, *(pytest.param(each, marks=FULL) for each in others)])


@pytest.fixture
def scene(open_scene: OpenScene) -> Scene:
    return open_scene("redis", results="redis")


def worker(scene: Scene, kind: str, *, slots: int = 2, url: str = "", **settings: Any) -> CeleryWorker | Worker:
    urls = {"BROKER": url or scene.url, "BACKEND": scene.results_url}
    environ = {**scene.journal.environ, **urls, "SETTINGS": json.dumps(settings)}
    flags = ["-c", str(slots), "-Q", "celery"]
    if kind in CELERY_POOLS:
        return CeleryWorker(scene.folder, PROJECT, environ, flags, pool=CELERY_POOLS[kind])
    return Worker(scene.folder, app=PROJECT, environ=environ, arguments=[*flags, *FLAGS[kind]])


def task(scene: Scene, name: str, *args: Any, **options: Any) -> Any:
    return scene.celery.signature(f"runs.{name}", args, **options)


def mark(scene: Scene, event: str) -> Any:
    return task(scene, "mark", kwargs={"event": event})


def outcome(result: Any) -> Any:
    value = result.get(timeout=40, propagate=False)
    return type(value).__name__ if isinstance(value, Exception) else value


def events(scene: Scene) -> list[str]:
    return [line["event"] for line in scene.journal.lines()]


def wait_for(scene: Scene, event: str) -> None:
    wait_until(lambda: event in events(scene), 30.0, event, lambda: events(scene))


@on("child", "green", "gevent", "celery prefork")
def test_threads_know_the_run_but_have_none_of_the_projects_variables(scene: Scene, kind: str) -> None:
    with worker(scene, kind):
        for tenant in "first", "second", "third":  # one child gets at least two
            result = task(scene, "look_from_threads", tenant).delay()
            run = None if kind in CELERY_POOLS else result.id
            assert outcome(result) == [{"tenant": None, "run": run}] * 2
        assert outcome(task(scene, "count_sessions").delay()) == 3
        assert outcome(task(scene, "retry_in_threads").delay()) == "ConnectionError"
        assert events(scene) == ["run"], "a thread has no request, so it sends no retry"


@FULL
@on("gevent", "child", "green", "celery gevent")
def test_a_pool_of_interpreters_works(scene: Scene, kind: str) -> None:
    with worker(scene, kind):
        assert outcome(task(scene, "use_interpreters").delay()) == [6, 24]


@on("green", "child", "gevent", "celery prefork", "celery gevent")
def test_a_retry_is_on_the_broker_when_the_call_returns(scene: Scene, kind: str) -> None:
    with worker(scene, kind) as running:
        task(scene, "retry_and_block").delay()
        wait_for(scene, "retried")
        running.kill()
        with suppress(ProcessLookupError):  # Celery's child outlives its worker
            os.kill(scene.journal.lines()[0]["pid"], signal.SIGKILL)
    assert waiting_on(scene.url, "later") == 1


@FULL
@on("child", "celery prefork")
def test_a_chain_goes_on_if_a_late_acked_step_crashes_after_its_success(scene: Scene, kind: str) -> None:
    with worker(scene, kind):
        (task(scene, "crash_afterwards") | mark(scene, "next step")).delay()
        wait_for(scene, "next step")


@FULL
@pytest.mark.parametrize("kind", ["child", "green", "celery prefork"])
@pytest.mark.parametrize(
    ("options", "settings", "time_limit"),
    [
        ({"retry": False}, {}, None),
        ({"retry_policy": {"max_retries": 1}}, {}, None),
        ({}, {"task_publish_retry": False}, None),
        ({}, {}, 12),
    ],
    ids=["retry", "retry_policy", "task_publish_retry", "time limit"],
)
def test_a_task_gets_to_its_fallback_while_the_broker_is_down(
    scene: Scene, kind: str, options: dict[str, Any], settings: dict[str, Any], time_limit: int | None
) -> None:
    proxy = scene.proxy()
    with worker(scene, kind, url=scene.through(proxy), **settings):
        result = task(scene, "send_or_fall_back", options, time_limit=time_limit).delay()
        wait_for(scene, "waiting")
        proxy.refuse()
        proxy.cut()
        (scene.folder / "broker is down").touch()
        try:
            assert outcome(result) == "fell back"
        finally:
            proxy.refuse(False)


@FULL
@pytest.mark.parametrize("kind", ["child", "green", "celery prefork"])
def test_a_task_may_wait_long_with_the_client_of_the_result_backend(scene: Scene, kind: str) -> None:
    with worker(scene, kind):
        assert outcome(task(scene, "wait_in_redis", 11).delay()) == "nothing came"


@on("child", "green", "celery prefork")
def test_a_terminated_task_cleans_up_and_fails_its_chord_without_calling_its_errbacks(scene: Scene, kind: str) -> None:
    order = task(scene, "order", task_id=uuid()).on_error(mark(scene, "errback"))
    with worker(scene, kind, slots=1 if kind != "green" else 2):
        body = chord([mark(scene, "other part"), order], mark(scene, "body"), app=scene.celery).delay()
        wait_for(scene, "ordering")
        wait_until(lambda: any(scene.celery.control.inspect(limit=1, timeout=30).active().values()), 30.0)
        scene.celery.control.revoke(order.id, terminate=True)
        wait_for(scene, "cleaning up")
        if kind != "green":
            scene.celery.control.revoke(order.id, terminate=True)  # a user clicks twice
        assert outcome(body) == "ChordError"
        wait_for(scene, "cleaned up")
        assert outcome(mark(scene, "last").delay()) == "last"
    assert scene.celery.AsyncResult(order.id).state == "REVOKED"
    assert "errback" not in events(scene)
    assert waiting_on(scene.url) == 0


@FULL
@pytest.mark.parametrize("kind", ["child", "celery prefork"])
def test_a_task_that_is_terminated_in_a_driver_is_revoked_at_once_and_cleans_up_later(scene: Scene, kind: str) -> None:
    with worker(scene, kind):
        result = task(scene, "order", True).delay()
        wait_for(scene, "ordering")
        wait_until(lambda: any(scene.celery.control.inspect(limit=1, timeout=30).active().values()), 30.0)
        result.revoke(terminate=True)
        assert outcome(result) == "TaskRevokedError"
        (scene.folder / "driver returns").touch()
        wait_for(scene, "cleaned up")


@FULL
def test_a_terminated_task_is_not_reported_as_lost_if_its_worker_stops_during_the_cleanup(scene: Scene) -> None:
    for signum in signal.SIGQUIT, signal.SIGKILL:
        orders = events(scene).count("ordering")
        with worker(scene, "child") as running:
            result = task(scene, "order", True).on_error(mark(scene, "errback")).delay()
            wait_until(lambda orders=orders: events(scene).count("ordering") > orders, 30.0)
            result.revoke(terminate=True)
            assert outcome(result) == "TaskRevokedError"
            running.stop(signum)
        with worker(scene, "child"):
            assert outcome(mark(scene, "last").delay()) == "last"
        assert scene.celery.backend.get_task_meta(result.id, cache=False)["status"] == "REVOKED"
        assert "errback" not in events(scene)


@on("gevent", "celery gevent")
def test_the_hard_limit_of_the_gevent_pool_is_a_timeout_that_a_task_can_catch(scene: Scene, kind: str) -> None:
    with worker(scene, kind):
        outcomes = [outcome(task(scene, "overrun", each).delay()) for each in ("return", "retry", "raise")]
        assert outcomes == ["fell back", "retried", "TimeLimitExceeded"]
        assert events(scene) == ["handled"]
        task(scene, "overrun", "block").delay()
        wait_for(scene, "finished")


@FULL
@pytest.mark.parametrize("kind", ["child", "green", "gevent", "celery prefork", "celery gevent"])
def test_on_failure_after_a_hard_limit_may_take_longer_than_that_limit(scene: Scene, kind: str) -> None:
    with worker(scene, kind):
        task(scene, "overrun_and_compensate").delay()
        wait_for(scene, "compensated")


@FULL
@on("child", "celery prefork")
def test_the_workflow_of_an_unknown_task_goes_on_if_its_message_is_sent_again(scene: Scene, kind: str) -> None:
    """Projects do that in a deploy, from a receiver of task_unknown or with a dead-letter exchange."""
    unknown = task(scene, "new_in_this_release", task_id=uuid()).on_error(mark(scene, "errback"))
    with worker(scene, kind):
        body = chord([unknown], mark(scene, "body"), app=scene.celery).delay()
        assert outcome(scene.celery.AsyncResult(unknown.id)) == "NotRegistered"
        part = {"task_id": unknown.id, "group_id": body.parent.id, "group_index": 0}
        mark(scene, "again").apply_async(**part, chord=mark(scene, "body").set(task_id=body.id))
        assert outcome(body) == "body"
    assert "errback" not in events(scene)
