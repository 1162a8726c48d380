"""Results in a real Redis: Celery's key format, SUCCESS as a final state, and waits that miss no result."""

from __future__ import annotations

import json
import math
import queue
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from celery import Celery

from greenworker.broker.results import writer as writer_module
from greenworker.errors import ResultTimeoutError
from greenworker.protocol.results import FAILURE, RETRY, REVOKED, STARTED, SUCCESS
from tests.support import speed
from tests.support.broker.redis_results import Make, making, meta, stored
from tests.support.polling import wait_until


@pytest.fixture
def make(redis_url: str) -> Iterator[Make]:
    with making(redis_url) as make_one:
        yield make_one


def test_key_document_expiry_and_notification_match_celery(make: Make, redis_url: str) -> None:
    client = redis.Redis.from_url(redis_url)
    channel = client.pubsub(ignore_subscribe_messages=True)
    channel.subscribe("celery-task-meta-1")
    channel.get_message(timeout=5)
    stored(make(expires=3_600.0), meta("1", {"a": "ü"}, parent_id="p", group_id="g"))
    document = client.get("celery-task-meta-1")
    assert isinstance(document, bytes)
    keys = ["status", "result", "traceback", "children", "date_done", "group_id", "parent_id", "task_id"]
    assert list(json.loads(document)) == keys
    assert 3_500 < client.ttl("celery-task-meta-1") <= 3_600
    message = None
    deadline = time.monotonic() + 10
    while message is None and time.monotonic() < deadline:
        message = channel.get_message(timeout=1)
    assert message is not None and message["data"] == document
    channel.close()


def test_results_can_be_stored_without_expiry(make: Make, redis_url: str) -> None:
    stored(make(expires=None), meta("1"))
    assert redis.Redis.from_url(redis_url).ttl("celery-task-meta-1") == -1


def test_result_can_be_read_and_forgotten(make: Make) -> None:
    results = make()
    before = meta("1", {"a": [1, "ü", None]}, parent_id="p")
    stored(results, before)
    assert results.get("1") == before
    assert results.get("2") is None
    results.forget("1")
    assert results.get("1") is None


@pytest.mark.parametrize("serializer", ["json", "msgpack", "pickle", "yaml"])
@pytest.mark.parametrize("by", ["greenworker", "celery"])
def test_success_is_final_whoever_stored_it(serializer: str, by: str, make: Make, redis_url: str) -> None:
    results = make(serializer=serializer)
    for number, value in enumerate(("good", {"status": "FAILURE"}, "status SUCCESS", "x\nstatus: FAILURE\n" * 9)):
        task_id = f"done-{number}"
        if by == "greenworker":
            stored(results, meta(task_id, value))
        else:
            app = Celery("c", backend=redis_url, result_serializer=serializer, set_as_current=False)
            app.conf.update(result_serializer=serializer, accept_content=[serializer])
            app.backend.store_result(task_id, value, SUCCESS)
        for status in (STARTED, RETRY, FAILURE, REVOKED, SUCCESS):
            stored(results, meta(task_id, "later" if status in {SUCCESS, STARTED} else ValueError("x"), status))
        found = results.get(task_id)
        assert found is not None and (found.status, found.result) == (SUCCESS, value)


@pytest.mark.parametrize("serializer", ["json", "msgpack", "pickle", "yaml"])
def test_other_states_are_not_mistaken_for_success(serializer: str, make: Make) -> None:
    """The script inspects the document's text, so a value that looks like a success must not fool it."""
    results = make(serializer=serializer)
    values = ("SUCCESS", {"status": SUCCESS}, ["status", "SUCCESS"], "\nstatus: SUCCESS\n", "'status': 'SUCCESS'")
    for number, value in enumerate(values):
        for status in (STARTED, "S", "STATUS SUCCESS", "SUCCESSFUL", " SUCCESS", RETRY, FAILURE):
            result = ValueError(value) if status in {RETRY, FAILURE} else value
            task_id = f"{number}-{status}"
            stored(results, meta(task_id, result, status), meta(task_id, "good"))
            found = results.get(task_id)
            assert found is not None and found.result == "good", (value, status)


def test_wait_ends_on_notification_and_ignores_intermediate_states(make: Make) -> None:
    results, reader = make(), make()
    got: list[Any] = []
    thread = threading.Thread(target=lambda: got.append(reader.wait("1", 10).result))
    begun = time.monotonic()
    thread.start()
    stored(results, meta("1", status=STARTED))
    wait_until(lambda: reader._channels._conn is not None, what="the wait to begin")
    stored(results, meta("1", {"done": 1}, "PROGRESS"), meta("1", "good"))
    thread.join(10)
    assert got == ["good"]
    speed.at_most(time.monotonic() - begun, 4, "seconds until the wait ends, which a poll would exceed")


def test_wait_timeout_reports_last_state(make: Make) -> None:
    results = make()
    with pytest.raises(ResultTimeoutError, match="no record"):
        results.wait("1", 0.2)
    stored(results, meta("1", status=STARTED))
    with pytest.raises(ResultTimeoutError, match="STARTED"):
        results.wait("1", 0.2)
    assert not results._channels._listeners, "nobody listens any more"


def test_result_stored_while_subscribing_is_not_missed(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """The waits neither poll nor time out, so one that misses its result never ends."""
    never = 3_600.0
    monkeypatch.setattr("greenworker.broker.redis.results.POLL_INTERVAL", never)
    results, reader = make(buffer_limit=10_000), make()
    got: queue.Queue[str] = queue.Queue()

    def start_waiting(task_id: str) -> None:
        threading.Thread(target=lambda: got.put(reader.wait(task_id, never).result), daemon=True).start()

    listening = reader._channels.listening

    def store_first(channel: str) -> Any:
        task_id = channel.removeprefix("celery-task-meta-")
        stored(results, meta(task_id, task_id))
        return listening(channel)

    with monkeypatch.context() as patch:  # exactly between the first read and the subscription
        patch.setattr(reader._channels, "listening", store_first)
        for task_id in ("new connection", "open connection"):
            start_waiting(task_id)
            assert got.get(timeout=20) == task_id

    def store_and_wait() -> None:  # at any moment, one at a time
        for task_id in map(str, range(1_000)):
            results.store(meta(task_id, task_id), lambda: None)
            got.put(reader.wait(task_id, never).result)

    threading.Thread(target=store_and_wait, daemon=True).start()
    for number in range(1_000):
        assert got.get(timeout=20) == str(number)

    many = [f"w{number}" for number in range(100)]
    for task_id in many:
        start_waiting(task_id)
    stored(results, *(meta(task_id, task_id) for task_id in many))
    assert {got.get(timeout=20) for _ in many} == set(many)


def test_key_of_wrong_type_is_skipped_and_other_results_are_stored(
    make: Make, redis_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    redis.Redis.from_url(redis_url).rpush("celery-task-meta-bad", "somebody's list")
    results, told = make(), []
    for task_id in ("one", "bad", "two"):
        results.store(meta(task_id, task_id), lambda task_id=task_id: told.append(task_id))
    assert results.flush(10)
    assert sorted(told) == ["bad", "one", "two"]
    assert results.get("one") is not None and results.get("two") is not None
    assert "task bad" in caplog.text and "WRONGTYPE" in caplog.text


def test_idle_listener_thread_exits(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("greenworker.broker.redis.pubsub.IDLE_LIMIT", 0.3)
    results = make()
    with pytest.raises(ResultTimeoutError):
        results.wait("1", 0.1)
    wait_until(lambda: not results._channels._thread.running, what="the listener to end")
    assert results._channels._conn is None
    threading.Timer(0.2, lambda: results.store(meta("2", "late"))).start()
    assert results.wait("2", 10).result == "late"


def test_writer_pipelines_each_batch(make: Make) -> None:
    """1,000 buffered results take only a few round trips."""
    results = make(buffer_limit=10_000)
    calls: list[int] = []
    call = results._pool.call

    def counted(commands: Any, timeout: float) -> list[Any]:
        calls.append(len(commands))
        return call(commands, timeout)

    results._pool.call = counted  # type: ignore[method-assign]
    told = threading.Event()
    results.store(meta("first"), told.wait)  # type: ignore[arg-type]
    for number in range(1_000):
        results.store(meta(str(number)), lambda: None)
    told.set()
    assert results.flush(10)
    assert sum(calls) == 1_001
    assert max(calls) == writer_module.BATCH
    assert len(calls) <= 1 + math.ceil(1_000 / writer_module.BATCH)
