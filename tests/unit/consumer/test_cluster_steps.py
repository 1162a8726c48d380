"""The cluster steps keep the start/stop contract, on the embedded broker."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.app.remote.broadcast import make_mailbox
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import open_any
from greenworker.broker.listener import Listener, Subscription
from greenworker.consumer import mingle
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.control import ControlStep
from greenworker.consumer.heart import Heart
from greenworker.consumer.mingle import Mingle, _merge_reply
from greenworker.consumer.steps import DelayedDelivery, EventsStep, Gossip
from greenworker.settings import Settings, load_settings
from greenworker.worker.controller import WorkController
from greenworker.worker.steps import STEPS
from tests.support.bootsteps.stress import stress_step
from tests.support.polling import wait_until

MakeConsumer = Callable[[], Consumer]


@pytest.fixture
def make_consumer(tmp_path: Path) -> Iterator[MakeConsumer]:
    """Return a factory for closing consumers. Otherwise these steps would keep running, as across a reconnect."""
    controllers: list[WorkController] = []

    def make() -> Consumer:
        overrides = {("worker", "pool"): "threads", ("broker", "url"): f"sqlite:///{tmp_path}/broker.db"}
        controller = WorkController(
            app := App("steps", settings=load_settings(overrides=overrides, environ={})), app.settings, STEPS
        )
        controllers.append(controller)
        for name in ("timer", "pool"):
            controller.blueprint.step(name).start(controller)
        controller.consumer.blueprint.step("connection").start(controller.consumer)  # creates the embedded broker
        controller.consumer.closing.set()
        controller.consumer.listener._subscriptions.clear()  # leave only the subscription of the step under test
        return controller.consumer

    yield make
    for controller in controllers:
        controller.consumer.blueprint.step("connection").stop(controller.consumer)
        for name in ("consumer", "pool", "timer"):
            controller.blueprint.step(name).stop(controller)


def test_control_step_keeps_start_stop_contract(make_consumer: MakeConsumer) -> None:
    stress_step(ControlStep, make_consumer, lambda consumer: consumer.listener.listening)


def test_events_step_keeps_start_stop_contract(make_consumer: MakeConsumer) -> None:
    stress_step(EventsStep, make_consumer, lambda consumer: consumer.parts.events.running)


def test_heart_step_keeps_start_stop_contract(make_consumer: MakeConsumer) -> None:
    stress_step(Heart, make_consumer, lambda consumer: len(consumer.parts.timer) > 0)  # type: ignore[arg-type]


def test_gossip_step_keeps_start_stop_contract(make_consumer: MakeConsumer) -> None:
    stress_step(Gossip, make_consumer, lambda consumer: consumer.listener.listening and consumer.cluster.running)


def test_delayed_delivery_step_keeps_start_stop_contract(make_consumer: MakeConsumer) -> None:
    class IncludedDelayedDelivery(DelayedDelivery):
        def include_if(self, consumer: Consumer) -> bool:
            return True  # its thread first connects after ten seconds

    def keeps_queues(consumer: Consumer) -> bool:
        return any(thread.name == "queue keeper" for thread in threading.enumerate())

    stress_step(IncludedDelayedDelivery, make_consumer, keeps_queues)


def test_mingle_step_keeps_start_stop_contract(make_consumer: MakeConsumer, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a node that never replies, a stop must cancel the pending sync immediately."""
    monkeypatch.setattr(mingle, "SYNC_TIMEOUT", 0.01)
    reconnect_now = Listener.reconnect_now  # that timeout is for the replies, and too short for connecting
    monkeypatch.setattr(Listener, "reconnect_now", lambda listener, timeout: reconnect_now(listener, 30))
    with closing(open_any(make_consumer().parts.settings.broker.url, ConnectionOptions())) as connection:
        make_mailbox(Settings()).get_queue("silent@lab")(connection.default_channel).declare()

        def asks(consumer: Consumer) -> bool:
            threads = {thread.name for thread in threading.enumerate()}
            return consumer.listener.listening and "mingle" in threads

        stress_step(Mingle, make_consumer, asks)


def test_tasks_wait_for_a_new_sync_although_the_broken_one_ends(
    make_consumer: MakeConsumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = make_consumer().blueprint.step("mingle")
    has_begun, may_end = threading.Semaphore(0), threading.Semaphore(0)

    def ask(consumer: Consumer) -> None:
        has_begun.release()
        may_end.acquire(timeout=30)

    monkeypatch.setattr(step, "_ask", ask)
    step._begin(1)
    assert has_begun.acquire(timeout=30)
    step._begin(1)  # the listener has reconnected
    may_end.release()
    assert has_begun.acquire(timeout=30)
    was_synced_early = step._synced.is_set()
    may_end.release()
    assert step._synced.wait(30)
    assert not was_synced_early


@pytest.mark.parametrize("counted", [1, None], ids=["counted", "not counted"])
def test_mingle_waits_for_a_node_that_has_synced(counted: int | None, make_consumer: MakeConsumer) -> None:
    """A node that started after the count replies first, and knows neither the old node nor its revoke."""
    consumer = make_consumer()
    step = consumer.blueprint.step("mingle")
    requests: list[dict] = []
    with closing(open_any(consumer.parts.settings.broker.url, ConnectionOptions())) as connection:
        mailbox = make_mailbox(Settings())(connection)

        def reply(name: str, **answer: object) -> None:
            mailbox.Node(name).reply({name: answer}, ticket=requests[0]["ticket"], **requests[0]["reply_to"])

        with mailbox.Node("old@lab", channel=connection.default_channel).Consumer() as listener:
            listener.register_callback(lambda body, message: requests.append(body))
            step._begin(counted)
            connection.drain_events(timeout=30)
        try:
            assert consumer.parts.revocations.is_syncing
            reply("new@lab", revoked=["seen"], nodes=["new@lab"], syncing=True)
            wait_until(consumer.parts.revocations.listing)
            assert not step._synced.wait(2 * mingle.EXTRA_REPLY_TIMEOUT), "tasks must still wait"
            reply("old@lab", revoked=["unwanted"])
            assert step._synced.wait(30)
        finally:
            step.stop(consumer)
    assert "unwanted" in consumer.parts.revocations.by_id
    assert not consumer.parts.revocations.is_syncing


@pytest.mark.parametrize(
    ("revoked", "learned"), [(["a", 5], ["a"]), ({"a": 12.5}, ["a"]), (5, []), (None, [])], ids=repr
)
def test_mingle_merges_revoked_ids_from_reply(revoked: object, learned: list[str], make_consumer: MakeConsumer) -> None:
    """Replies of current and older Celery versions are accepted. Malformed values are ignored."""
    consumer = make_consumer()
    _merge_reply(consumer, "other@host", {"revoked": revoked, "clock": 1})
    assert list(consumer.parts.revocations.listing()) == learned


def test_single_node_wins_election_and_survives_action_errors(
    make_consumer: MakeConsumer, caplog: pytest.LogCaptureFixture
) -> None:
    consumer = make_consumer()
    steps = [step for step in consumer.blueprint.steps if step.name in {"events", "gossip"}]
    consumer.listener.subscribe(Subscription(consumer.cluster.queue, consumer.cluster.on_message))
    done: list[object] = []

    def rotate(action: object) -> None:
        done.append(action)
        raise ValueError("a fault of the user's")

    for step in steps:
        step.start(consumer)
    try:
        consumer.cluster.elect("1", "rotate", "nobody knows this topic yet")
        consumer.cluster.topics["rotate"] = rotate
        consumer.cluster.elect("2", "rotate", {"logs": 3})
        consumer.cluster.elect("2", "rotate", "asked twice")
        consumer.cluster.elect("3", "task", {"args": "no task"})
        wait_until(lambda: "cannot send its task" in caplog.text, what="the third election")
        wait_until(lambda: "rotate failed" in caplog.text, what="the second election")
    finally:
        for step in reversed(steps):
            step.stop(consumer)
    assert done == [{"logs": 3}]
    assert "Election 1: not taking part" in caplog.text
