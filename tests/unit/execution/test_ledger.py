"""The ledger: in-flight requests and their redeliveries."""

from __future__ import annotations

import threading
import tracemalloc

from greenworker.broker.delivery import Delivery, Settlement
from greenworker.execution.ledger import UNCONFIRMED_AGE, Ledger
from greenworker.execution.request import Move, Request, Stage
from tests.support.execution.fakes import RecordingSource, make_delivery, make_request


def test_holds_requests_until_they_are_removed() -> None:
    ledger, request = Ledger(), make_request()
    ledger.add(request)
    assert len(ledger) == 1
    assert ledger.at(Stage.RECEIVED) == [request]
    assert ledger.at(Stage.RUNNING) == []
    ledger.remove(request)
    ledger.remove(request)
    assert len(ledger) == 0


def test_redelivery_of_in_flight_request_is_adopted() -> None:
    ledger, request, newer = Ledger(), make_request(), RecordingSource()
    ledger.add(request)
    again = make_delivery(request.delivery.envelope, newer, tag=9, redelivered=True)
    assert ledger.adopt(request.identity, again) is request
    request.delivery.ack()
    assert newer.settled == [(9, Settlement.ACK)]


def test_redelivery_adopted_during_settlement_is_also_settled() -> None:
    ledger, request, newer = Ledger(), make_request(source=RecordingSource(closed=True)), RecordingSource()
    again = make_delivery(request.delivery.envelope, newer, tag=9, redelivered=True)

    class Slow(Delivery):
        """Lets the loop adopt a redelivery after a slot has chosen which delivery to settle."""

        def settle(self, settlement: Settlement) -> bool:
            ledger.adopt(request.identity, again)
            return super().settle(settlement)

    request.delivery = Slow(1, "celery", again.content, "", "celery", False, request.delivery.channel)
    ledger.add(request)
    request.settle(Settlement.ACK)
    assert newer.settled == [(9, Settlement.ACK)]


def test_redelivery_of_early_acked_request_is_acked() -> None:
    ledger, request, newer = Ledger(), make_request(acks_late=False), RecordingSource()
    ledger.add(request)
    request.delivery.ack()
    ledger.adopt(request.identity, make_delivery(request.delivery.envelope, newer, tag=9, redelivered=True))
    assert newer.settled == [(9, Settlement.ACK)]


def test_redelivery_of_atomically_replaced_message_is_requeued() -> None:
    """The broker has lost its latest writes, including the replacement."""
    ledger, request, newer = Ledger(), make_request(), RecordingSource()
    ledger.add(request)
    request.delivery.settled = Settlement.REPLACED
    ledger.adopt(request.identity, make_delivery(request.delivery.envelope, newer, tag=9, redelivered=True))
    assert newer.settled == [(9, Settlement.REQUEUE)]


def test_delivery_with_different_retry_count_is_not_adopted() -> None:
    ledger, request = Ledger(), make_request(retries=1)
    ledger.add(request)
    assert ledger.adopt(make_request(retries=2).identity, request.delivery) is None
    assert ledger.adopt(make_request(retries=1).identity, request.delivery) is request


def test_removing_older_duplicate_keeps_newer_one_adoptable() -> None:
    ledger, older, newer = Ledger(), make_request(tag=1), make_request(tag=2)
    ledger.add(older)
    ledger.add(newer)
    ledger.remove(older)
    assert ledger.adopt(newer.identity, newer.delivery) is newer


def test_redeliveries_of_duplicates_are_both_settled() -> None:
    """A message was published twice after a lost confirm, and both copies are running when the connection breaks."""
    ledger, lost, newer = Ledger(), RecordingSource(), RecordingSource()
    requests = [make_request(source=lost, tag=tag) for tag in (1, 2)]
    for request in requests:
        ledger.add(request)
    lost.closed = True
    for request, tag in zip(requests, (8, 9), strict=True):
        ledger.adopt(request.identity, make_delivery(request.delivery.envelope, newer, tag=tag, redelivered=True))
    assert newer.settled == [(8, Settlement.ACK)], "the other one keeps the message until its work is done"
    for request in requests:
        request.delivery.ack()
    assert newer.settled == [(8, Settlement.ACK), (9, Settlement.ACK)]


def test_wait_empty_is_woken_by_the_last_removal() -> None:
    ledger, request = Ledger(), make_request()
    assert ledger.wait_empty(0.0)
    ledger.add(request)
    assert not ledger.wait_empty(0.0)
    threading.Timer(0.02, ledger.remove, [request]).start()
    assert ledger.wait_empty(10.0)


def test_stage_lookup_follows_moves() -> None:
    ledger, request = Ledger(), make_request()
    ledger.add(request)
    request.move(Move.SUBMIT)
    request.move(Move.START)
    assert ledger.at(Stage.WAITING, Stage.RUNNING) == [request]


def test_request_finished_shortly_before_disconnect_is_remembered() -> None:
    ledger, early, late = Ledger(), make_request(task_id="early"), make_request(task_id="late")
    ledger.finish(early, 0.0)
    ledger.finish(late, 10.0)
    assert not ledger.was_finished(late.identity), "the connection stands"
    ledger.connection_lost(UNCONFIRMED_AGE + 5.0)
    assert ledger.was_finished(late.identity)
    assert not ledger.was_finished(early.identity), "its ack has long arrived"
    assert not ledger.was_finished(make_request(task_id="late", retries=1).identity), "another retry is other work"
    ledger.add(late)
    assert not ledger.was_finished(late.identity), "sent once more: new work"


def test_finished_requests_are_remembered_up_to_limit() -> None:
    ledger, requests = Ledger(unconfirmed_limit=2), [make_request(task_id=str(number)) for number in range(3)]
    for request in requests:
        ledger.finish(request, 0.0)
    ledger.connection_lost(0.0)
    assert [ledger.was_finished(request.identity) for request in requests] == [False, True, True]


def test_on_work_is_called_once_for_next_request() -> None:
    told: list[int] = []
    ledger = Ledger()
    first, second = make_request(tag=1, task_id="1"), make_request(tag=2, task_id="2")
    ledger.on_work = lambda: told.append(len(ledger))
    assert not ledger.worked
    ledger.add(first)
    ledger.add(second)
    assert (told, ledger.worked) == ([1], True)


def finish_new(ledger: Ledger, task_id: str) -> Request:
    request = make_request(task_id=task_id)
    ledger.add(request)
    ledger.finish(request, 0.0)
    return request


def test_knows_only_recently_finished_requests() -> None:
    ledger = Ledger(unconfirmed_limit=10)
    first = finish_new(ledger, "first")
    assert ledger.knows(first.identity)
    assert not ledger.knows(make_request(task_id="other").identity)
    for number in range(30):
        last = finish_new(ledger, str(number))
        assert ledger.knows(last.identity)
    assert not ledger.knows(first.identity)
    ledger.connection_lost(UNCONFIRMED_AGE + 1)
    assert not ledger.knows(last.identity)


def test_a_lookup_does_not_copy_the_finished_tasks() -> None:
    ledger = Ledger()
    for number in range(2_000):
        last = finish_new(ledger, str(number))
    assert ledger.knows(last.identity)
    tracemalloc.start()
    try:
        assert ledger.knows(last.identity)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 8 * 2_000
