"""A unique task whose work is gone keeps no equal call from being sent, whoever made it go."""

from __future__ import annotations

import json
import logging
import math
import random
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import redis
from amqp import Message

from greenworker import App
from greenworker.app.project import Project
from greenworker.app.remote.broadcast import Broadcast, tell
from greenworker.app.send.unique import add_lock
from greenworker.app.services import connection_options, limit_store
from greenworker.broker.amqp import search as amqp_search
from greenworker.broker.amqp.search import FEW
from greenworker.broker.drivers import open_any
from greenworker.broker.redis import search as redis_search
from greenworker.limits.store import TAKEN, WAITS, Claim, LimitStore, Work
from greenworker.protocol.locks import LOCK_HEADER
from tests.support.limits import LimitScene, open_limit_scene
from tests.support.scene import BROKERS, OpenScene, Scene, amqp_channel
from tests.support.worker import run, wait_until


@pytest.fixture(params=BROKERS)
def scene(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LimitScene]:
    """Without workers."""
    with open_limit_scene(str(request.param), tmp_path, request, workers=0) as scene:
        store = limit_store(scene.client.settings, create=True)
        assert store is not None
        store.start()
        store.close()
        yield scene


def test_what_nobody_has_any_more_is_sent_again(scene: LimitScene, caplog: pytest.LogCaptureFixture) -> None:
    once = scene.app.tasks["limits.once"]
    caplog.set_level(logging.INFO, "greenworker")
    first, equal = once.delay("a"), once.delay("a")
    assert (first.duplicate, equal.duplicate, equal.id) == (False, True, first.id)
    assert f"is not sent, for an equal one waits or runs: {first.id}" in caplog.text

    once.delay("b")
    once.delay("c")
    purged_by_others(scene)
    scene.app.send_task("limits.free", (0.0,), queue="celery")
    second = once.delay("a")
    assert not second.duplicate
    wait_until(lambda: not once.delay("b").duplicate, 5.0, "it cannot be on its way any more")
    assert not once.delay("c").duplicate  # although others wait by now
    assert once.delay("a").id == second.id

    assert run(scene.folder, "purge", "-C", "client.ini", "--force").returncode == 0
    scene.app.send_task("limits.free", (0.0,))  # so that the queue is not empty
    third = once.delay("a")
    assert not third.duplicate

    third.revoke()
    assert not once.delay("a").duplicate

    once.apply_async(("d",), expires=0.1)
    wait_until(lambda: not once.delay("d").duplicate, 5.0, "it has expired")


def test_what_a_worker_has_had_for_long_is_found_there(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """The store trusts no old news: the worker may have been killed since."""
    with open_limit_scene("sqlite", tmp_path, request, workers=1) as scene:
        once, store = scene.app.tasks["limits.once"], scene.app.limits
        first = once.apply_async(("a",), countdown=30)
        lock = lock_of(scene, "a")
        wait_until(lambda: state_of(store, lock) == (TAKEN, True), 10.0, "the worker has it")
        store.take([Claim(lock, first.id, 3600.0, places=0, work=Work(TAKEN, "celery", 3600.0))])
        assert state_of(store, lock) == (TAKEN, False)
        assert once.delay("a").id == first.id
        assert state_of(store, lock) == (TAKEN, True)  # the next caller need not ask

        waits = once.apply_async(("b",), queue="elsewhere")
        settings = scene.client.settings
        with open_any(settings.broker.url, connection_options(settings)) as connection:  # as Celery's clients revoke
            tell(connection, Broadcast("revoke", {"task_id": waits.id}))
        wait_until(lambda: not once.apply_async(("b",), queue="elsewhere").duplicate, 10.0, "the worker has told it")


def lock_of(scene: LimitScene, what: str) -> str:
    message = scene.app.message("limits.once", (what,), None, {})
    add_lock(message, scene.app.tasks["limits.once"])
    return str(message.headers[LOCK_HEADER][0])


def state_of(store: LimitStore, lock: str) -> tuple[str, bool]:
    """Where the task is that has the lock, and whether that is new."""
    [answer] = store.take([Claim(lock, "", 1.0, places=0)])
    assert answer.work is not None
    return answer.work.state, answer.work.age < 60.0


def purged_by_others(scene: Scene, count: int = 3) -> None:
    settings = scene.client.settings
    with open_any(settings.broker.url, connection_options(settings)) as connection:
        assert connection.default_channel.queue_purge("celery") == count


def test_celerys_workers_free_no_locks(open_scene: OpenScene, tmp_path: Path) -> None:
    """As older ones of greenworker do not for a new client: what they still have is not sent again, and the rest is."""
    scene = open_scene("rabbitmq", results="redis")
    gate = tmp_path / "gate"
    held = scene.client.task(name="shop.held", unique="by args for 1h")(lambda gate: None)
    quiet = scene.client.task(name="shop.note", unique="by args for 1h", ignore_result=True)(lambda number: None)
    with scene.celery_worker():
        first = held.delay(str(gate))
        quiet.delay(1)
        wait_until(lambda: bool(scene.journal.lines()), 20.0, "the first has run")
        assert held.delay(str(gate)).id == first.id
        wait_until(lambda: not quiet.delay(1).duplicate, 5.0, "it has ended for its worker, too")
        gate.touch()
        assert first.get(timeout=10) == "let go"
        again = held.delay(str(gate))
        assert not again.duplicate
        assert again.get(timeout=10) == "let go"


def others(scene: Scene, count: int, **options: Any) -> None:
    scene.client.bulk(("limits.free", (0.0,), {}, options) for _ in range(count))


def test_thousands_of_messages_hide_nothing(scene: LimitScene) -> None:
    """They are sent within a second or two, so their times do not tell."""
    once = scene.app.tasks["limits.once"]
    others(scene, 1_200)
    first = [once.delay(what).id for what in "ab"]
    assert [once.delay(what).id for what in "ba"] == first[::-1]
    purged_by_others(scene, 1_202)
    others(scene, 1_300)
    again = [once.delay(what) for what in "ab"]
    assert [each.duplicate for each in again] == [False, False]
    assert [once.delay(what).id for what in "ab"] == [each.id for each in again]


def test_each_call_of_a_bulk_is_judged_by_itself(scene: LimitScene, monkeypatch: pytest.MonkeyPatch) -> None:
    """That a task waits, or is gone, says nothing of those that were sent before and after it."""
    once = scene.app.tasks["limits.once"]
    for what in "abcde":
        with monkeypatch.context() as lost:
            if what in "ce":
                lost.setattr(scene.app.publisher, "publish", lambda messages: None)
            once.delay(what)
    assert [each.duplicate for each in once.bulk([(what,) for what in "abcde"])] == [True, True, False, True, False]


def test_a_flood_of_equal_calls_hides_no_purge(scene: LimitScene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not even if the queue is as long as before."""
    no_time_to_search(monkeypatch)
    once = scene.app.tasks["limits.once"]
    assert len({once.delay("a").id for _ in range(50)}) == 1
    purged_by_others(scene, 1)
    others(scene, 1)
    assert not once.delay("a").duplicate


def no_time_to_search(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"SHARE": 1e-9, "MOST_SAVED": 0.0, "LONGEST_PAUSE": 600.0, "TRUSTED": 1e9}.items():
        monkeypatch.setattr(amqp_search, name, value)


def test_a_sender_that_was_killed_blocks_nothing(scene: LimitScene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between its lock and its message, which the broker would have held back."""
    once, store = scene.app.tasks["limits.once"], scene.app.limits
    with monkeypatch.context() as killed:
        killed.setattr(scene.app.publisher, "publish", lambda messages: None)
        killed.setattr(store, "give", lambda places: None)
        lost = once.apply_async(("a",), countdown=600)
    sent = once.apply_async(("b",), countdown=600)
    long_ago = Work(WAITS, "", 2 * scene.app.settings.broker.publish_timeout)
    store.take([Claim(f"sending:{each.id}", each.id, 600.0, places=0, work=long_ago) for each in (lost, sent)])
    assert not once.delay("a").duplicate
    assert once.delay("b").id == sent.id


# --- the embedded broker and Redis -----------------------------------------------------------------------------------

embedded = pytest.mark.parametrize("scene", ["sqlite"], indirect=True)
on_redis = pytest.mark.parametrize("scene", ["redis"], indirect=True)


@embedded
def test_others_also_purge_what_the_embedded_broker_holds_back(scene: LimitScene) -> None:
    once = scene.app.tasks["limits.once"]
    first = once.apply_async(("a",), countdown=600, headers={"no JSON": math.nan})
    assert once.delay("a").id == first.id
    purged_by_others(scene, 1)
    assert not once.delay("a").duplicate


@embedded
def test_a_lock_that_names_no_project_counts_for_all(scene: LimitScene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Earlier versions took such locks on the broker that the projects of a machine share."""
    once = scene.app.tasks["limits.once"]
    first = once.delay("a")
    monkeypatch.setattr(App, "project", Project(__file__, scene.app.tasks))
    assert once.delay("a").id == first.id
    purged_by_others(scene, 1)
    again = once.delay("a")
    assert not again.duplicate
    assert once.delay("a").id == again.id


@on_redis
def test_of_messages_that_are_due_only_its_own_counts(scene: LimitScene) -> None:
    """Without a worker, nobody puts them on their queue."""
    once, publisher = scene.app.tasks["limits.once"], scene.app.publisher
    once.delay("a")
    message = scene.app.message("limits.once", ("b",), None, {})
    publisher.publish([replace(scene.app.outgoing(message), delay=0.001)])
    purged_by_others(scene, 1)
    assert not once.delay("a").duplicate
    assert publisher.may_wait("celery", message.id, time.time())


@on_redis
def test_a_task_is_found_wherever_it_is_in_a_list(scene: LimitScene, monkeypatch: pytest.MonkeyPatch) -> None:
    """While workers take messages and put them back, and whatever the times of the others say."""
    monkeypatch.setattr(redis_search, "FEW", 5)
    monkeypatch.setattr(redis_search, "STEP", 7)
    monkeypatch.setattr(redis_search, "LATE", 60.0)  # all are sent after the last search
    server, chance, now = redis.Redis.from_url(scene.url), random.Random(1), time.time()
    waiting: deque[str] = deque()
    taken: list[tuple[str, Any]] = []
    for number in range(400):
        if waiting and chance.random() < 0.3:
            taken.append((waiting.popleft(), server.rpop("celery")))
        elif taken and chance.random() < 0.1:
            waiting.appendleft(taken[-1][0])
            server.rpush("celery", taken.pop()[1])
        else:
            waiting.append(f'ä"{number}')
            headers = {"parent_id": f'ä"{number - 1}', "id": waiting[-1], LOCK_HEADER: ["lock", 1]}
            properties = {"timestamp": chance.choice([None, "text", int(now) - 60, int(now) + 60])}
            body = chance.choice(["", "e30=", 'not "base64"'])
            server.lpush("celery", json.dumps({"body": body, "headers": headers, "properties": properties}))
        task_id = f'ä"{chance.randint(0, number)}'
        assert scene.app.publisher.may_wait("celery", task_id, now) is (task_id in waiting)
    server.close()


@pytest.mark.parametrize("scene", ["redis", "rabbitmq"], indirect=True)
def test_of_a_queue_that_is_too_long_the_sender_is_told(
    scene: LimitScene, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(redis_search, "MOST", FEW)
    monkeypatch.setattr(amqp_search, "MOST", FEW)
    once = scene.app.tasks["limits.once"]
    for _ in range(FEW + 1):
        scene.celery.send_task("other")
    wait_until(lambda: scene.waiting() > FEW, 10.0, "they are there")
    assert len({once.delay("a").id for _ in range(3)}) == 1
    assert caplog.text.count("counts as waiting in queue celery, although that cannot be checked") == 1


# --- RabbitMQ, which shows a message only by delivering it -----------------------------------------------------------


def unique_task(scene: Scene) -> Any:
    return scene.client.task(name="shop.sync", unique="by args for 1h")(lambda number: None)


def taken_from(scene: Scene) -> list[tuple[str, bool]]:
    """Empties the queue. Returns the id of each message, and whether it was delivered before."""
    with amqp_channel(scene.url) as channel:
        messages = iter(lambda: channel.basic_get("celery", no_ack=True), None)
        return [(each.headers["id"], each.delivery_info["redelivered"]) for each in messages]


def test_a_look_takes_no_more_than_it_needs_and_keeps_the_order(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", results="redis")
    sync = unique_task(scene)
    ids = [sync.delay(number).id for number in range(3)]
    assert sync.delay(1).id == ids[1]
    assert taken_from(scene) == list(zip(ids, [True, True, False], strict=True))


@pytest.mark.parametrize(("later", "is_sent"), [(-60, False), (60, True)])
def test_of_a_long_queue_the_first_message_tells(open_scene: OpenScene, later: int, is_sent: bool) -> None:
    scene = open_scene("rabbitmq", results="redis")
    sync = unique_task(scene)
    sync.delay(1)
    purged_by_others(scene, 1)
    with amqp_channel(scene.url) as channel:
        for _ in range(FEW + 1):
            other = Message("", application_headers={"id": "other"}, timestamp=int(time.time()) + later)
            channel.basic_publish(other, routing_key="celery")
    wait_until(lambda: scene.waiting() > FEW, 10.0, "they are there")
    assert sync.delay(1).duplicate is not is_sent
    assert sum(redelivered for _, redelivered in taken_from(scene)) == 1


def test_senders_who_look_at_the_same_time_do_not_hide_it_from_each_other(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", results="redis")
    first = unique_task(scene).delay(1)

    def call_often(_: int) -> set[str]:
        app = App(scene.client.name, settings=scene.client.settings, set_as_current=False)
        sync = app.task(name="shop.sync", unique="by args for 1h")(lambda number: None)
        try:
            return {sync.delay(1).id for _ in range(30)}
        finally:
            app.close()

    with ThreadPoolExecutor(6) as senders:
        assert list(senders.map(call_often, range(6))) == [{first.id}] * 6


def test_one_miss_speaks_for_those_who_get_no_turn(open_scene: OpenScene, monkeypatch: pytest.MonkeyPatch) -> None:
    """As when hundreds of tasks call at once."""
    scene = open_scene("rabbitmq", results="redis")
    sync = unique_task(scene)
    sync.delay(1), sync.delay(2)
    purged_by_others(scene, 2)
    scene.celery.send_task("other")
    wait_until(lambda: scene.waiting() == 1, 10.0)
    assert not sync.delay(1).duplicate
    monkeypatch.setattr(amqp_search, "TURN_TIMEOUT", 0.0)
    monkeypatch.setattr(amqp_search, "STILL_KNOWN", 600.0)
    monkeypatch.setattr(amqp_search, "ON_ITS_WAY", 0.0)  # else the second may have been too young for that miss
    scene.client.limits.take([Claim("look:celery", "another process", 600.0)])
    assert not sync.delay(2).duplicate
    assert sync.delay(1).duplicate


def test_what_was_put_back_after_a_purge_says_nothing_of_others(open_scene: OpenScene) -> None:
    """A worker had it meanwhile. It is older than the task, and the first of a long queue."""
    scene = open_scene("rabbitmq", results="redis")
    sync = unique_task(scene)
    with amqp_channel(scene.url) as channel:
        channel.queue_declare("celery", durable=True, auto_delete=False)
        old = Message("", application_headers={"id": "old"}, timestamp=int(time.time()) - 60)
        channel.basic_publish(old, routing_key="celery")
        wait_until(lambda: channel.basic_get("celery") is not None, 10.0, "the worker has it")
        sync.delay(1)
        purged_by_others(scene, 1)
        others(scene, FEW)
    wait_until(lambda: scene.waiting() > FEW, 10.0, "it is back")
    assert not sync.delay(1).duplicate


def test_a_flood_takes_few_messages_from_busy_workers(open_scene: OpenScene, monkeypatch: pytest.MonkeyPatch) -> None:
    no_time_to_search(monkeypatch)
    scene = open_scene("rabbitmq", results="redis")
    sync = unique_task(scene)
    ids = [sync.delay(number).id for number in range(5)]
    with amqp_channel(scene.url) as worker:
        worker.basic_qos(0, 1, False)
        worker.basic_consume("celery", callback=lambda message: None)
        wait_until(lambda: scene.waiting() == 4, 10.0, "the worker has one")
        assert [sync.delay(number).id for number in range(1, 5)] == ids[1:]
        assert taken_from(scene) == list(zip(ids[1:], [True, False, False, False], strict=True))
        others(scene, 2)
        assert not sync.delay(1).duplicate  # that the queue has shrunk is still noticed


@pytest.mark.parametrize("is_told", [True, False])
def test_a_quorum_queue_is_not_looked_into(open_scene: OpenScene, is_told: bool) -> None:
    """It would drop the message that is looked for."""
    scene = open_scene("rabbitmq", results="redis", **({"queue celery": {"type": "quorum"}} if is_told else {}))
    with amqp_channel(scene.url) as channel:
        channel.queue_declare("celery", durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
    sync = unique_task(scene)
    first = sync.delay(1)
    assert {sync.delay(1).id for _ in range(3)} == {first.id}
    assert taken_from(scene) == [(first.id, False)]


def test_workers_tell_how_far_a_queue_is_worked_off(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """So a deleted task is noticed although its queue is never empty, and cannot be looked into."""
    with open_limit_scene("rabbitmq", tmp_path, request, workers=1) as scene:
        store, timeout = scene.app.limits, scene.client.settings.broker.publish_timeout
        old, young = (Claim(f"{age}", "a", 600.0, work=Work(WAITS, "celery", age)) for age in (timeout + 5, 0.0))
        store.take([old, young])
        scene.app.send_task("limits.free", (0.0,))
        wait_until(lambda: store.take([replace(old, holder="b")])[0].passed, 10.0, "the worker has told it")
        assert not store.take([replace(young, holder="b")])[0].passed
