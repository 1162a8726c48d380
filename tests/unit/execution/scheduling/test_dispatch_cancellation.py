"""Requests that the dispatcher stops or requeues: revoked, terminated, overdue, or hit by an internal error."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from greenworker.broker.delivery import Settlement
from greenworker.broker.sqlite.task_stores import SqliteStarts
from greenworker.broker.task_stores import StartRecord, this_process
from greenworker.execution.executor import REQUEUE_DELAY
from greenworker.execution.outcome import Outcome, Requeued, Revoked, Succeeded, TimedOut
from greenworker.execution.request import Move, Request, Stage
from greenworker.execution.revocations import Revocations
from greenworker.execution.running import CannotTerminateError
from greenworker.pool.base import CAPABILITIES
from greenworker.protocol.redelivery import RETURNED
from tests.support.execution.fakes import make_request
from tests.support.polling import wait_until
from tests.support.scheduling.dispatch_bench import DispatcherBench


@pytest.fixture
def bench() -> DispatcherBench:
    return DispatcherBench()


def test_revoked_deferred_request_is_settled_immediately(bench: DispatcherBench) -> None:
    bench.outcome = lambda request: pytest.fail("it was run")
    bench.rates.limit("tests.add", "1/h")
    bench.receive(task_id="first")
    bench.receive(task_id="limited")
    bench.receive(task_id="later", eta=bench.later(500))
    bench.receive(task_id="stamped", eta=bench.later(500), stamps={"tenant": ["a", 7]}, stamped_headers=["tenant"])
    assert (bench.dispatcher.deferred, bench.pool.pending) == (2, 1)
    bench.dispatcher.revoke(["first", "limited", "later"], ["tenant=7"])
    bench.advance(0)
    assert bench.dispatcher.deferred == 0
    while bench.pool.runs:
        bench.pool.run_one()
    assert bench.settled == [Revoked("revoked")] * 4
    bench.advance(5_000)
    assert not bench.pool.runs, "a timer starts what was settled"


def test_revoke_applies_to_later_deliveries_and_retries(bench: DispatcherBench) -> None:
    bench.outcome = lambda request: pytest.fail("it was run")
    bench.dispatcher.revoke(["a"])
    bench.receive(task_id="a", eta=bench.later(1_000_000))
    bench.receive(task_id="a", retries=2)
    bench.pool.run_one()
    bench.pool.run_one()
    assert bench.settled == [Revoked("revoked")] * 2


def test_terminate_interrupts_running_tasks_by_id_and_stamp(bench: DispatcherBench) -> None:
    stamped = {"stamps": {"tenant": "a"}, "stamped_headers": ["tenant"]}
    bench.receive(task_id="a")
    bench.receive(task_id="b", **stamped)
    bench.receive(task_id="c")
    runs = list(bench.pool.runs)

    def interrupted(request: Request) -> Outcome:
        if request.id != "c":
            bench.outcome = interrupted
            bench.pool.run_one()  # all three at once
        else:
            assert bench.running.terminate(["a", "never there"], ["tenant=a"]) == 2
        return request.stopping or Succeeded(request.id)

    bench.outcome = interrupted
    bench.pool.run_one()
    assert [bench.pool.thrown.count(run) for run in runs] == [1, 1, 0]
    assert bench.settled == [Succeeded("c"), Revoked("terminated"), Revoked("terminated")]


def test_terminate_raises_if_pool_cannot_interrupt(bench: DispatcherBench) -> None:
    bench.pool.capabilities = CAPABILITIES["threads"]
    bench.receive(task_id="a")

    def body(request: Request) -> Outcome:
        with pytest.raises(
            CannotTerminateError, match=r"cannot terminate 1 running task\(s\), including tests.add\[a\]"
        ):
            bench.running.terminate(["a"])
        assert bench.running.terminate(["b"]) == 0, "another node's task is no error of this one"
        return Succeeded(None)

    bench.outcome = body
    bench.pool.run_one()
    assert bench.settled == [Succeeded(None)]


def test_requeue_pending_requeues_all_unstarted_requests(bench: DispatcherBench) -> None:
    waiting, deferred = bench.receive(tag=1), bench.receive(tag=2, eta=bench.later(5))
    running = bench.receive(tag=3)
    bench.pool.runs.pop()
    running.move(Move.START)
    bench.dispatcher.requeue_pending()
    assert sorted(bench.source.settled) == [(1, Settlement.REQUEUE), (2, Settlement.REQUEUE)]
    assert (waiting.stage, deferred.stage, running.stage) == (Stage.SETTLED, Stage.SETTLED, Stage.RUNNING)
    assert bench.dispatcher.deferred == 0
    bench.advance(10)
    assert not bench.pool.runs  # the requeued request's timer starts nothing


def test_request_does_not_start_after_its_connection_is_lost(bench: DispatcherBench) -> None:
    """A pool thread may pick up a request just before the loop requeues all the others."""
    bench.outcome = lambda request: pytest.fail("others have its message, and it would run twice")
    request = bench.receive()
    bench.source.closed = True
    bench.pool.run_one()
    assert (request.stage, len(bench.ledger), bench.limits.gone) == (Stage.SETTLED, 0, [request])


def test_eta_callback_after_requeue_does_nothing(bench: DispatcherBench) -> None:
    bench.receive(eta=bench.later(5))
    bench.clock.advance(5)
    bench.timer.run_due()  # queues a call on the loop, which runs only after the connection is lost
    bench.dispatcher.requeue_pending()
    bench.calls.popleft()()
    assert (bench.dispatcher.deferred, len(bench.pool.runs)) == (0, 0)


def test_closed_pool_requeues_message(bench: DispatcherBench) -> None:
    bench.pool.is_open = False
    assert bench.receive().stage is Stage.SETTLED
    assert bench.source.settled == [(1, Settlement.REQUEUE)]


def test_late_outcome_is_discarded_and_logged(bench: DispatcherBench, caplog: pytest.LogCaptureFixture) -> None:
    bench.receive()

    def abandoned(request: Request) -> Outcome:
        bench.running.abandon()
        return Succeeded("late")

    bench.outcome = abandoned
    bench.pool.run_one()
    assert bench.settled == [Requeued()]
    assert "finished after it was settled" in caplog.text


def test_requeue_of_running_tasks_interrupts_them(bench: DispatcherBench) -> None:
    request = bench.receive()
    run = bench.pool.runs[0]

    def interrupted(running: Request) -> Outcome:
        assert bench.running.requeue() == 1
        return running.stopping or Succeeded(None)

    bench.outcome = interrupted
    bench.pool.run_one()
    assert bench.pool.thrown == [run]
    assert (bench.settled, request.stage) == ([Requeued()], Stage.SETTLED)


def test_internal_error_requeues_message_after_delay(bench: DispatcherBench, caplog: pytest.LogCaptureFixture) -> None:
    bench.receive()

    def broken(request: Request) -> Outcome:
        raise RuntimeError("a bug in settlement")

    bench.outcome = broken
    bench.pool.run_one()
    assert bench.source.settled == [], "not at once: it would come back at once, and again"
    bench.advance(REQUEUE_DELAY)
    assert bench.source.settled == [(1, Settlement.REQUEUE)]
    assert len(bench.ledger) == 0
    assert "a bug in settlement" in caplog.text


def test_quarantined_requests_wait_without_slot_and_are_requeued_with_others(tmp_path: Path) -> None:
    """Both were running when a worker crashed. One runs; the other keeps its start record when requeued."""
    starts = SqliteStarts(tmp_path / "starts.db", None)
    for task_id in ("one", "two"):
        starts.write(f"{task_id}:0", StartRecord(1, False, "elsewhere boot 1 1"))
    bench = DispatcherBench(starts=starts)
    requests = [
        make_request(app=bench.app, source=bench.source, task_id=each, redelivered=True) for each in ("one", "two")
    ]
    for request in requests:
        bench.ledger.add(request)
        bench.dispatcher.admit(request)
    bench.advance(0.0)
    assert len(bench.pool.runs) == 1, "one has its turn"
    bench.pool.free_slots = 0
    bench.pool.run_one()
    assert bench.settled == [Succeeded(None)] and starts.find("one:0") is None
    bench.dispatcher.requeue_pending()
    assert requests[1].delivery.settled is Settlement.REQUEUE and len(bench.ledger) == 0
    bench.pool.free_slots = 100
    bench.advance(1.0)
    assert not bench.pool.runs, "it does not come back by itself"
    assert starts.find("two:0") == StartRecord(1, False, "elsewhere boot 1 1")
    starts.close()


def test_moved_task_keeps_start_record_and_redelivered_mark(tmp_path: Path) -> None:
    starts = SqliteStarts(tmp_path / "starts.db", None)
    record = StartRecord(1, False, "elsewhere boot 1 1")
    starts.write("id-1:0", record)
    bench = DispatcherBench(starts=starts)
    bench.limits.full = True
    first = make_request(app=bench.app, source=bench.source, redelivered=True)
    bench.ledger.add(first)
    bench.dispatcher.admit(first)
    bench.advance(0.0)
    assert starts.find("id-1:0") == record and len(bench.parked) == 1

    bench.limits.full = False
    bench.receive(headers={RETURNED: first.moved().headers[RETURNED]})
    bench.outcome = lambda request: Succeeded(starts.find("id-1:0"))
    bench.advance(0.0)
    bench.pool.run_one()
    assert bench.settled == [Succeeded(StartRecord(2, True, this_process()))]
    assert starts.find("id-1:0") is None
    starts.close()


def test_overdue_request_is_settled_and_its_late_outcome_discarded(
    bench: DispatcherBench, caplog: pytest.LogCaptureFixture
) -> None:
    late = TimedOut(2.0)

    def body(request: Request) -> Outcome:
        bench.running.settle_overdue(request, run, late)  # type: ignore[arg-type]
        wait_until(lambda: request.stage is Stage.SETTLED)
        return Succeeded("late")

    bench.outcome = body
    request = bench.receive()
    run = bench.pool.runs[0]
    bench.pool.run_one()
    assert bench.limits.outcomes == bench.settled == [late]
    assert bench.pool.given_up == [run]
    assert len(bench.ledger) == 0
    assert f"{request} finished after it was settled; discarding Succeeded" in caplog.text


def test_burst_of_revokes_does_not_search_the_requests_for_each() -> None:
    bench = DispatcherBench(deferred_limit=100)
    ids = [str(number) for number in range(100)]
    for task_id in ids:
        bench.receive(task_id=task_id, eta=bench.later(500))
    assert bench.dispatcher.deferred == len(ids)
    with mock.patch.object(Revocations, "covers", autospec=True, side_effect=Revocations.covers) as covers:
        for task_id in ids:
            bench.dispatcher.revoke([task_id])
            bench.advance(0)
        bench.advance(1)
    assert bench.dispatcher.deferred == 0
    assert covers.call_count < 5 * len(ids)
