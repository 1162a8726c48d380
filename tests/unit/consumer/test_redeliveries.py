"""How long the consumer's ledger expects redeliveries, on a fake clock."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

from greenworker.broker.delivery import QueueSpec
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.control import ConsumerNode
from greenworker.consumer.steps import STEPS
from greenworker.execution.ledger import REDELIVERY_TIMEOUT, Ledger
from greenworker.execution.state_table import StateTable
from greenworker.settings.model import BrokerSettings, Settings
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.fakes import RecordingSource, make_request


def test_finished_tasks_are_remembered_while_a_queue_is_paused(tmp_path: Path) -> None:
    clock, ledger = FakeClock(), Ledger()
    parts = MagicMock(
        hostname="node",
        settings=Settings(broker=BrokerSettings(url=(f"sqlite:///{tmp_path}/broker.db",))),
        timer=FakeTimer(clock),
        queues={"celery": QueueSpec("celery")},
        paused_queues=StateTable("paused_queues"),
        told_queues=StateTable("told_queues"),
    )
    parts.results.full = False
    parts.services.ledger = ledger
    consumer = Consumer(parts, STEPS, make_node=ConsumerNode, user_steps=(), on_ready=lambda _: None)
    consumer.source = MagicMock(closed=False)

    def live(seconds: float) -> None:
        clock.advance(seconds)
        parts.timer.run_due()

    request = make_request(source=RecordingSource(closed=True))
    ledger.finish(request, clock.monotonic())
    consumer.pause_queue("celery")
    consumer.queues.begin()
    for _ in range(3):  # reconnects
        consumer.forget_deliveries()
    for _ in range(5):
        live(REDELIVERY_TIMEOUT)
        assert ledger.was_finished(request.identity)
        assert parts.timer.pending == 1
    consumer.resume_queue("celery")
    consumer.queues.apply(consumer.source)
    live(REDELIVERY_TIMEOUT)
    assert not ledger.was_finished(request.identity)
    assert parts.timer.pending == 0
