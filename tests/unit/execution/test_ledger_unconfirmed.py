"""The ledger remembers finished work: its redelivery after a disconnect is acked, and anything else runs."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from greenworker.broker.delivery import Envelope, Settlement
from greenworker.consumer.strategy import DefaultStrategy, Intake, TaskServices
from greenworker.execution.ledger import UNCONFIRMED_AGE, Ledger
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.request import Request
from greenworker.protocol.message import TaskMessage, encode_task
from tests.support.execution.fakes import RecordingSource, make_app, make_delivery, make_request

LATER = 1_000.0


def finished(ledger: Ledger, task_id: str = "id-1", at: float = LATER, closed: bool = False) -> Request:
    """Return a request that ran and was acked."""
    request = make_request(task_id=task_id, source=RecordingSource(closed=closed))
    ledger.add(request)
    request.delivery.ack()
    ledger.finish(request, at)
    return request


def test_no_redelivery_is_expected_while_connected() -> None:
    ledger = Ledger()
    request = finished(ledger)
    assert len(ledger) == 0
    assert not ledger.was_finished(request.identity)


def test_only_requests_finished_shortly_before_disconnect_are_remembered() -> None:
    ledger = Ledger()
    recent = finished(ledger, "recent", at=LATER - UNCONFIRMED_AGE)
    old = finished(ledger, "old", at=LATER - UNCONFIRMED_AGE - 1)
    ledger.connection_lost(LATER)
    assert ledger.was_finished(recent.identity)
    assert not ledger.was_finished(old.identity)
    assert not ledger.was_finished(make_request(task_id="recent", retries=1).identity), "its retry is other work"


def test_request_finished_while_disconnected_is_remembered() -> None:
    ledger = Ledger()
    assert ledger.was_finished(finished(ledger, closed=True).identity)


def test_resent_task_id_is_new_work() -> None:
    ledger = Ledger()
    request = finished(ledger)
    ledger.connection_lost(LATER)
    ledger.add(make_request())  # not a redelivery, or the strategy would have checked was_finished first
    assert not ledger.was_finished(request.identity)


def test_moved_message_is_recognized_only_at_its_origin() -> None:
    ledger = Ledger()
    request = make_request()
    delivery = request.delivery
    ledger.remember_move(delivery, delivery.envelope, LATER)
    assert not ledger.was_moved(delivery)
    ledger.connection_lost(LATER)
    assert ledger.was_moved(delivery)
    assert not ledger.was_finished(request.identity)
    assert not ledger.was_moved(replace(delivery, routing_key="celery.side.key")), "this is the one that it became"
    ledger.add(request)  # sent again
    assert not ledger.was_moved(delivery)


def test_message_without_id_header_is_not_mistaken_for_moved_one() -> None:
    """Celery's protocol 1 has no headers."""
    ledger, delivery = Ledger(), make_request().delivery
    ledger.remember_move(delivery, replace(delivery.envelope, headers={}), LATER)
    ledger.connection_lost(LATER)
    other = replace(delivery, content=replace(delivery.envelope, headers={}))
    assert not ledger.was_moved(other)


def test_message_being_moved_counts_as_in_flight() -> None:
    ledger = Ledger()
    delivery = make_request().delivery
    ledger.move(delivery, {})
    assert ledger.moving == 1
    assert not ledger.wait_empty(0.0)
    ledger.end_move(delivery)
    assert ledger.wait_empty(0.0)


@pytest.mark.parametrize(("arrives", "settlement"), [(True, Settlement.ACK), (False, Settlement.REQUEUE)])
def test_redelivery_during_move_is_settled_with_the_move(arrives: bool, settlement: Settlement) -> None:
    """Otherwise there would be two copies: the one being published and the redelivery."""
    ledger, newer = Ledger(), RecordingSource()
    older = make_request(source=RecordingSource(closed=True)).delivery
    again = make_delivery(older.envelope, newer, tag=7, redelivered=True)
    assert not ledger.adopt_move(again)
    ledger.move(older, older.envelope.headers)
    assert not ledger.adopt_move(make_request(task_id="other").delivery)
    assert ledger.adopt_move(again)
    assert newer.settled == []
    if arrives:
        older.ack()
    ledger.end_move(older)
    assert newer.settled == [(7, settlement)]
    assert not ledger.adopt_move(again)


def test_request_not_redelivered_in_time_is_forgotten() -> None:
    """Its id may be reused, as "dead retry" does, and arrive marked as redelivered after another worker had it."""
    ledger, ended = Ledger(), make_request(task_id="ended", source=RecordingSource(closed=True))
    lost = finished(ledger, "lost", closed=True)
    ledger.add(ended)
    assert ledger.await_redelivery(ended, ended.delivery, lambda: None)
    forget = ledger.connection_restored()
    later = finished(ledger, "later", closed=True)
    assert ledger.was_finished(lost.identity)
    forget()
    assert not ledger.was_finished(lost.identity)
    assert not ledger.resume(ended.identity, ended.delivery)
    assert ledger.was_finished(later.identity), "it belongs to the next loss"


def test_memory_is_bounded() -> None:
    ledger = Ledger(unconfirmed_limit=3)
    requests = [finished(ledger, str(number)) for number in range(5)]
    ledger.connection_lost(LATER)
    requests += [finished(ledger, str(number), closed=True) for number in range(5, 7)]
    assert [ledger.was_finished(request.identity) for request in requests] == [False] * 4 + [True] * 3


class Recorder:
    """A fake dispatcher and clock."""

    def __init__(self) -> None:
        self.admitted: list[Request] = []

    def admit(self, request: Request) -> None:
        self.admitted.append(request)

    def monotonic(self) -> float:
        return LATER


def make_intake(ledger: Ledger, recorder: Recorder) -> Intake:
    """Return an Intake that handles messages for tests.add."""
    nobody: Any = None
    recorder.released = {}
    services = TaskServices(ledger, recorder, nobody, nobody, nobody, MiddlewareStack(), recorder)  # type: ignore[arg-type]
    app = make_app()
    intake = Intake(app, services)
    intake.strategies["tests.add"] = DefaultStrategy(app.tasks["tests.add"], services)
    return intake


def test_strategy_acks_redelivery_of_parked_message() -> None:
    ledger, recorder, newer = Ledger(), Recorder(), RecordingSource()
    intake = make_intake(ledger, recorder)
    request = make_request()
    ledger.remember_move(request.delivery, request.delivery.envelope, LATER)
    ledger.connection_lost(LATER)
    intake.on_delivery(make_delivery(request.delivery.envelope, newer, tag=7, redelivered=True))
    assert (newer.settled, recorder.admitted) == ([(7, Settlement.ACK)], [])
    parked = make_delivery(request.delivery.envelope, newer, tag=8, redelivered=True)
    intake.on_delivery(replace(parked, routing_key="0.1.0.celery"))
    assert [admitted.delivery.tag for admitted in recorder.admitted] == [8]


SENT = datetime(2031, 1, 2, 3, 4, 5, tzinfo=UTC)


@pytest.mark.parametrize("before", ["finished", "running", "awaited", "parked"])
def test_reused_task_id_is_new_work_even_if_marked_redelivered(before: str) -> None:
    """Another worker had it first, or RabbitMQ was killed and marked all its messages as redelivered."""
    ledger, recorder, newer = Ledger(), Recorder(), RecordingSource()
    intake = make_intake(ledger, recorder)
    first, second = (encode_task(TaskMessage("id-1", "tests.add"), sent_at=SENT + timedelta(hours=n)) for n in (0, 1))

    def deliver(envelope: Envelope, source: RecordingSource, tag: int) -> None:
        intake.on_delivery(make_delivery(envelope, source, tag=tag, redelivered=tag > 1))

    older = RecordingSource()
    deliver(first, older, 1)
    older.closed = True
    (request,) = recorder.admitted
    if before == "finished":
        request.delivery.ack()
        ledger.finish(request, LATER)
    elif before == "awaited":
        assert ledger.await_redelivery(request, request.delivery, lambda: None)
    elif before == "parked":
        request.delivery.ack()
        ledger.remove(request)
        ledger.remember_move(request.delivery, first, LATER)
    deliver(first, newer, 2)
    assert recorder.admitted == [request], "the first one comes again"
    deliver(second, newer, 3)
    assert [admitted.delivery.tag for admitted in recorder.admitted[1:]] == [3]
    assert (3, Settlement.ACK) not in newer.settled


def test_strategy_acks_a_redelivery_of_finished_work_again() -> None:
    ledger, recorder, newer = Ledger(), Recorder(), RecordingSource()
    intake = make_intake(ledger, recorder)
    request = finished(ledger)
    ledger.connection_lost(LATER)
    for tag in (7, 8):  # this ack may be lost as well
        intake.on_delivery(make_delivery(request.delivery.envelope, newer, tag=tag, redelivered=True))
    assert (newer.settled, recorder.admitted) == ([(7, Settlement.ACK), (8, Settlement.ACK)], [])
    intake.on_delivery(make_delivery(request.delivery.envelope, newer, tag=9))
    assert [admitted.delivery.tag for admitted in recorder.admitted] == [9]
