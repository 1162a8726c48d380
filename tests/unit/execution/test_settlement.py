"""Settlement: for each outcome and ack policy, which state is stored and then how the delivery is settled."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Addition, Fate
from greenworker.errors import NotRegistered, Retry
from greenworker.execution.disposal import RULES
from greenworker.execution.outcome import (
    Failed,
    Ignored,
    Outcome,
    Rejected,
    Requeued,
    Retried,
    Revoked,
    Succeeded,
    TimedOut,
)
from greenworker.execution.request import Move, Stage
from greenworker.protocol.message import decode_task
from greenworker.protocol.redelivery import RETURNED
from greenworker.protocol.waiting import WAITING_SINCE
from tests.support.execution.fakes import RecordingSource, make_delivery, make_request
from tests.support.execution.settling import SettlerBench


@pytest.fixture
def bench(caplog: pytest.LogCaptureFixture) -> SettlerBench:
    caplog.set_level(logging.INFO)  # before creating the TaskLog, which checks the log level only once
    return SettlerBench()


ERROR = ValueError("wrong")
LATE = {
    "succeeded": (Succeeded(4), ["SUCCESS"], Settlement.ACK),
    "failed": (Failed(ERROR, "Traceback ..."), ["FAILURE"], Settlement.ACK),
    "timed out": (TimedOut(3.0), ["FAILURE"], Settlement.ACK),
    "retried": (Retried(Retry(exc=ERROR, when=5.0), ""), ["RETRY"], Settlement.ACK),
    "revoked": (Revoked("expired"), ["REVOKED"], Settlement.ACK),
    "ignored": (Ignored(), [], Settlement.ACK),
    "rejected": (Rejected("no", requeue=False), ["FAILURE"], Settlement.ACK),
    "rejected, requeue": (Rejected("no", requeue=True), [], Settlement.REQUEUE),
    "put back": (Requeued(), [], Settlement.REQUEUE),
}


def test_every_outcome_has_a_rule() -> None:
    assert set(RULES) == {type(outcome) for outcome, _, _ in LATE.values()}


@pytest.mark.parametrize("name", LATE)
def test_late_ack_stores_state_and_settles_by_outcome(bench: SettlerBench, name: str) -> None:
    outcome, states, settlement = LATE[name]
    request = bench.settle(outcome)
    assert bench.states == states
    assert bench.settlements == [settlement]
    assert request.stage is Stage.SETTLED
    assert len(bench.ledger) == 0


@pytest.mark.parametrize("name", LATE)
def test_early_ack_settles_once_and_first(bench: SettlerBench, name: str) -> None:
    outcome, states, _ = LATE[name]
    bench.settle(outcome, acks_late=False)
    assert bench.settlements == [Settlement.ACK]
    assert bench.states == (["FAILURE"] if isinstance(outcome, Requeued) else states)
    assert len(bench.ledger) == 0


def test_requeue_after_early_ack_fails_with_task_lost_error(bench: SettlerBench) -> None:
    bench.settle(Requeued(), acks_late=False)
    assert bench.results.documents[0]["result"]["exc_type"] == "TaskLostError"


@pytest.mark.parametrize("acks_late", [True, False])
def test_stop_at_a_checkpoint_publishes_a_copy_that_is_no_redelivery(bench: SettlerBench, acks_late: bool) -> None:
    bench.settle(Requeued(at_checkpoint=True), acks_late=acks_late, headers={RETURNED: True}, priority=4, retries=1)
    (replacement,) = bench.replacer.replacements
    copy = decode_task(replacement.outgoing.envelope, ("json",))
    assert (copy.priority, copy.retries, copy.headers) == (4, 1, {})
    assert copy.sent_at != replacement.delivery.envelope.properties.get("timestamp")
    assert (bench.states, bench.settlements) == ([], [Settlement.ACK])


def test_ack_waits_for_the_stored_result(bench: SettlerBench) -> None:
    bench.results.held = True
    request = bench.settle(Succeeded(4))
    assert (bench.settlements, request.stage, len(bench.ledger)) == ([], Stage.FINISHED, 1)
    bench.results.release()
    assert (bench.settlements, request.stage, len(bench.ledger)) == ([Settlement.ACK], Stage.SETTLED, 0)


def test_retry_republishes_same_task_with_incremented_count(bench: SettlerBench) -> None:
    bench.settle(Retried(Retry(exc=ERROR, when=5.0), ""), task_id="abc", retries=1, args=[1, 2])
    (replacement,) = bench.replacer.replacements
    message = decode_task(replacement.outgoing.envelope, {"json"})
    assert (message.id, message.retries, list(message.args)) == ("abc", 2, [1, 2])
    assert message.eta is not None
    assert replacement.outgoing.routing_key == "celery"


@pytest.mark.parametrize(
    "retry",
    [
        Retry(when="10"),  # type: ignore[arg-type]
        Retry(when=1e12),
        Retry(when=5.0, signature={"headers": ["urgent"]}),
        Retry(when=5.0, signature={"serializer": "unheard-of"}),
    ],
    ids=["countdown that is text", "countdown out of the calendar", "headers that are a list", "unknown serializer"],
)
def test_retry_with_invalid_options_is_failure(bench: SettlerBench, retry: Retry) -> None:
    bench.settle(Retried(retry, ""))
    assert bench.states == ["RETRY", "FAILURE"]
    assert bench.settlements == [Settlement.ACK]
    assert len(bench.ledger) == 0


@pytest.mark.parametrize("in_one_step", [True, False])
def test_retried_request_counts_as_finished_unless_replaced_atomically(bench: SettlerBench, in_one_step: bool) -> None:
    """If the broker acks and publishes the retry atomically, a redelivery means that it has lost both."""

    def publish(replacement: Replacement | Addition) -> None:
        replacement.delivery.settled = Settlement.REPLACED if in_one_step else None

    bench.replacer.before = publish
    request = bench.settle(Retried(Retry(when=5.0), ""))
    bench.ledger.connection_lost(0.0)
    assert bench.ledger.was_finished(request.identity) is not in_one_step


def test_rejected_message_is_dead_lettered_unchanged(bench: SettlerBench) -> None:
    request = bench.settle(Rejected("not mine", requeue=False))
    (replacement,) = bench.replacer.replacements
    assert replacement.outgoing.routing_key == "celery.dead"
    assert replacement.outgoing.envelope.body == request.delivery.envelope.body
    assert "not mine" in str(replacement.outgoing.envelope.headers)


def test_moved_message_is_stripped_of_broker_headers(bench: SettlerBench) -> None:
    sent = make_request(headers={"tenant": "a"}).delivery.envelope
    came = replace(sent, headers={**sent.headers, "x-death": [{}], "x-delivery-count": 3, "CC": ["elsewhere"]})
    bench.settler.moves.move(make_delivery(came, bench.source), QueueSpec("side"), bench.replacer, lambda fate: None)
    (replacement,) = bench.replacer.replacements
    moved = replacement.outgoing.envelope
    assert moved == replace(sent, headers={**sent.headers, WAITING_SINCE: moved.headers[WAITING_SINCE]})


@pytest.mark.parametrize("ignore", [True, False])
def test_message_ignore_result_overrides_task_option(bench: SettlerBench, ignore: bool) -> None:
    bench.app.tasks["tests.add"].ignore_result = not ignore
    bench.settle(Succeeded(4), ignore_result=ignore)
    assert bench.states == ([] if ignore else ["SUCCESS"])
    assert bench.settlements == [Settlement.ACK]


def test_unencodable_result_is_stored_as_failure_and_logged(
    bench: SettlerBench, caplog: pytest.LogCaptureFixture
) -> None:
    bench.settle(Succeeded(object()))
    (document,) = bench.results.documents
    assert document["status"] == "FAILURE"
    assert document["result"]["exc_type"] == "UnstorableResultError"
    assert "id-1" in caplog.text
    assert bench.settlements == [Settlement.ACK]


def test_track_started_stores_started_state(bench: SettlerBench) -> None:
    bench.app.tasks["tests.add"].track_started = True
    bench.settle(Succeeded(4))
    assert bench.states == ["STARTED", "SUCCESS"]


def test_expected_exception_is_logged_at_info(bench: SettlerBench, caplog: pytest.LogCaptureFixture) -> None:
    bench.settle(Failed(ERROR, "", expected=True))
    assert [record.levelname for record in caplog.records] == ["INFO"]


RETRIED = Retried(Retry(exc=ERROR, when=5.0), "")


def adopting(bench: SettlerBench, fates: list[Fate]) -> tuple[RecordingSource, Callable[[Replacement], Fate]]:
    """Simulate a disconnect and a redelivery while the first replacement is in flight."""
    newer = RecordingSource()

    def before(replacement: Replacement) -> Fate:
        if len(bench.replacer.replacements) == 1:
            again = make_delivery(replacement.delivery.envelope, newer, tag=9, redelivered=True)
            assert bench.ledger.adopt("id-1", again) is not None
        return fates.pop(0)

    return newer, before


def test_redelivery_while_the_retry_was_published_is_acked(bench: SettlerBench) -> None:
    newer, bench.replacer.before = adopting(bench, [Fate.PUBLISHED])
    bench.settle(RETRIED)
    assert newer.settled == [(9, Settlement.ACK)]
    assert (len(bench.replacer.replacements), len(bench.ledger)) == (1, 0)


def test_redelivery_after_dropped_retry_republishes_retry(bench: SettlerBench) -> None:
    newer, bench.replacer.before = adopting(bench, [Fate.DROPPED, Fate.PUBLISHED])
    bench.settle(RETRIED)
    assert newer.settled == [(9, Settlement.ACK)]
    assert (len(bench.replacer.replacements), len(bench.ledger)) == (2, 0)


def test_dropped_retry_is_forgotten_if_another_worker_has_its_task(bench: SettlerBench) -> None:
    bench.replacer.before = lambda replacement: Fate.DROPPED
    request = bench.settle(RETRIED)
    assert (bench.settlements, len(bench.ledger)) == ([], 0)
    assert not bench.ledger.resume(request.identity, request.delivery)


@pytest.mark.parametrize("outcome", [Retried(Retry(when=3_600.0), ""), Succeeded(4)], ids=["retry", "link"])
def test_retry_or_link_dropped_while_disconnected_is_sent_on_redelivery(bench: SettlerBench, outcome: Outcome) -> None:
    """The task is not run again, and the delayed message keeps its original due time."""
    bench.clock.epoch = datetime.now(UTC)  # match the app's clock
    bench.source.closed = True
    bench.replacer.before = lambda replacement: Fate.DROPPED
    link = {"task": "next", "args": [], "kwargs": {}, "options": {"countdown": 3_600.0}}
    request = bench.settle(outcome, callbacks=[link])
    assert len(bench.ledger) == 0, "a shutdown need not wait for it"
    bench.replacer.before = lambda replacement: None
    bench.clock.advance(600.0)
    newer = RecordingSource()
    again = make_delivery(request.delivery.envelope, newer, tag=9, redelivered=True)
    assert bench.ledger.adopt(request.identity, again) is None
    assert bench.ledger.resume(request.identity, again)
    dropped, sent = bench.replacer.replacements
    assert dropped.outgoing.delay - sent.outgoing.delay == 600.0
    assert (newer.settled, len(bench.ledger)) == ([(9, Settlement.ACK)], 0)


def test_retry_that_cannot_be_sent_is_a_failure(bench: SettlerBench) -> None:
    bench.replacer.before = lambda replacement: Fate.UNSENDABLE
    bench.settle(RETRIED)
    assert bench.states == ["RETRY", "FAILURE"]
    assert (bench.settlements, len(bench.ledger)) == ([Settlement.ACK], 0)


@pytest.mark.parametrize("when", ["3m", timedelta(seconds=3)])
def test_retry_with_invalid_countdown_type_is_failure(bench: SettlerBench, when: Any) -> None:
    bench.settle(Retried(Retry(exc=ERROR, when=when), ""))
    assert bench.states == ["RETRY", "FAILURE"]
    assert (bench.settlements, len(bench.ledger)) == ([Settlement.ACK], 0)


def test_moved_message_does_not_count_as_finished(bench: SettlerBench) -> None:
    """A killed broker marks all its messages as redelivered, but parked and moved ones still have to run."""
    request = make_request(app=bench.app, source=bench.source)
    bench.ledger.add(request)
    request.move(Move.SETTLE)
    told: list[bool] = []
    outgoing = Outgoing(request.delivery.envelope, "elsewhere")
    bench.settler.moves.move_request(request, outgoing, bench.replacer, lambda fate: told.append(True))
    bench.ledger.connection_lost(0.0)
    assert not bench.ledger.was_finished(request.identity)
    assert (bench.settlements, len(bench.ledger), told) == ([Settlement.ACK], 0, [True])


@pytest.mark.parametrize("parked_before", [False, True])
def test_parked_message_is_recognized_only_at_its_origin(bench: SettlerBench, parked_before: bool) -> None:
    """A lost ack must not park it twice. But a message parked before may look just like its newly parked copy."""
    request = make_request(app=bench.app, source=bench.source)
    envelope = request.delivery.envelope
    when_due = replace(envelope, headers={**envelope.headers, "x-death": [{"queue": "celery_delayed_5"}]})
    request.delivery.content = when_due if parked_before else envelope
    bench.ledger.add(request)
    request.move(Move.SETTLE)
    bench.settler.moves.move_request(
        request, Outgoing(request.moved(), "celery", delay=60.0), bench.replacer, lambda fate: None
    )
    bench.ledger.connection_lost(0.0)
    assert bench.ledger.was_moved(request.delivery) is not parked_before
    assert not bench.ledger.was_moved(replace(request.delivery, content=when_due)), "it would never run"


@pytest.mark.parametrize(("task_id", "told"), [("order-1234", True), ("a b \x1b[2J c", False)])
def test_dead_letter_log_suggests_show_command_only_for_safe_ids(
    bench: SettlerBench, caplog: pytest.LogCaptureFixture, task_id: str, told: bool
) -> None:
    bench.settle(Rejected("not mine", requeue=False), task_id=task_id)
    assert ("(greenworker dead show order-1234)" in caplog.text) == told


def test_dead_letter_counts_as_in_flight_until_published(bench: SettlerBench) -> None:
    """Otherwise a shutdown could close the connection before the ack, and the message would be dead-lettered twice."""
    request = make_request(app=bench.app, source=bench.source)
    empty: list[bool] = []
    bench.replacer.before = lambda _: empty.append(bench.ledger.wait_empty(0.0))
    bench.settler.refuse(request.message, request.delivery, NotRegistered("no task is named 'x'"))
    assert empty == [False]
    assert bench.ledger.wait_empty(0.0)


@pytest.mark.parametrize("ignored", [False, True])
def test_unregistered_task_fails_and_is_dead_lettered(bench: SettlerBench, ignored: bool) -> None:
    request = make_request(app=bench.app, source=bench.source, task_id="abc", ignore_result=ignored)
    bench.settler.refuse(request.message, request.delivery, NotRegistered("no task is named 'x'"))
    assert bench.states == ([] if ignored else ["FAILURE"])
    for document in bench.results.documents:
        assert document["result"]["exc_message"] == [request.message.task], "Celery's class puts it into a sentence"
        assert document["traceback"] == "no task is named 'x'"
    (replacement,) = bench.replacer.replacements
    assert replacement.outgoing.routing_key == "celery.dead"
    assert bench.settlements == [Settlement.ACK]
