"""The dispatcher runs a request now, defers it in memory for its ETA or rate limit, or parks it on the broker."""

from __future__ import annotations

import pytest

from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.errors import EncodeError
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Failed, Revoked, Succeeded
from greenworker.execution.request import Stage
from greenworker.execution.scheduling.dispatch import MAX_DEFERRAL, MAX_PARKING_AHEAD
from greenworker.protocol.waiting import mark_waiting
from tests.support.execution.fakes import make_request
from tests.support.scheduling.dispatch_bench import DispatcherBench, IdleMover


@pytest.fixture
def bench() -> DispatcherBench:
    return DispatcherBench()


def test_plain_request_runs_and_is_settled(bench: DispatcherBench) -> None:
    request = bench.receive()
    assert request.stage is Stage.WAITING
    bench.pool.run_one()
    assert bench.settled == [Succeeded(None)]
    assert (request.stage, len(bench.ledger)) == (Stage.SETTLED, 0)


def test_request_failed_by_a_gate_is_settled_without_running(bench: DispatcherBench) -> None:
    request, failed = bench.receive(), Failed(EncodeError("no key"), "")

    request.stopping = failed
    bench.pool.run_one()
    assert (bench.settled, bench.executor.started[request.name]) == ([failed], 0)


def test_eta_request_is_deferred_until_due(bench: DispatcherBench) -> None:
    request = bench.receive(eta=bench.later(5))
    assert (request.stage, bench.dispatcher.deferred, len(bench.pool.runs)) == (Stage.DEFERRED, 1, 0)
    bench.advance(5)
    assert (request.stage, bench.dispatcher.deferred, len(bench.pool.runs)) == (Stage.WAITING, 0, 1)


def test_eta_requests_beyond_deferred_limit_are_parked_with_the_time(bench: DispatcherBench) -> None:
    bench.receive(eta=bench.later(50))
    bench.receive(eta=bench.later(50))
    parked = bench.receive(eta=bench.later(50))
    assert parked.stage is Stage.SETTLED
    (outgoing,) = bench.parked
    assert outgoing.envelope == mark_waiting(parked.delivery.envelope, bench.clock.utcnow().timestamp())
    assert outgoing.delay == pytest.approx(50)
    assert len(bench.ledger) == 2


def test_eta_requests_beyond_deferred_bytes_are_parked() -> None:
    """Otherwise ten large ETA messages could prevent all others from being fetched."""
    bench = DispatcherBench(deferred_limit=100, deferred_bytes=500)
    requests = [bench.receive(eta=bench.later(50)) for _ in range(20)]
    waiting = [request for request in requests if request.stage is Stage.DEFERRED]
    assert sum(request.delivery.size for request in waiting) <= 500
    assert 0 < len(waiting) == 20 - len(bench.parked) < 20
    bench.advance(50)
    assert bench.receive(eta=bench.later(50)).stage is Stage.DEFERRED


def test_eta_beyond_max_deferral_is_parked(bench: DispatcherBench) -> None:
    assert bench.receive(eta=bench.later(MAX_DEFERRAL + 1)).stage is Stage.SETTLED
    assert [outgoing.delay for outgoing in bench.parked] == [pytest.approx(MAX_DEFERRAL + 1)]


@pytest.mark.parametrize(("arguments", "told"), [({}, False), ({"x-expires": 60_000}, True)])
def test_parked_message_carries_queue_spec_only_for_expiring_queue(
    bench: DispatcherBench, arguments: dict, told: bool
) -> None:
    bench.queues["celery"] = queue = QueueSpec("celery", arguments=arguments)
    bench.receive(eta=bench.later(MAX_DEFERRAL + 1))
    assert [outgoing.queue for outgoing in bench.parked] == [queue if told else None]


def test_eta_request_is_deferred_if_broker_cannot_park() -> None:
    bench = DispatcherBench(deferred_limit=0, can_park=False)
    assert bench.receive(eta=bench.later(50)).stage is Stage.DEFERRED


@pytest.mark.parametrize("can_park", [True, False])
def test_republish_parks_message_or_runs_it_if_broker_cannot_park(can_park: bool) -> None:
    bench = DispatcherBench(can_park=can_park)
    request = make_request(app=bench.app, source=bench.source)
    bench.ledger.add(request)
    bench.dispatcher.republish(request)
    assert [outgoing.delay for outgoing in bench.parked] == [1.0] * can_park
    assert len(bench.pool.runs) == (not can_park)


def test_rate_limited_request_uses_one_start(bench: DispatcherBench) -> None:
    bench.rates.limit("tests.add", "1/s")
    for _ in range(3):
        bench.receive()
    bench.advance(1)
    assert len(bench.pool.runs) == 2
    bench.advance(1)
    assert len(bench.pool.runs) == 3


def test_rate_limited_requests_beyond_deferred_limit_are_parked_with_staggered_delays() -> None:
    bench = DispatcherBench(deferred_limit=2)
    bench.rates.limit("tests.add", "1/s")
    for _ in range(6):
        bench.receive()
    bench.find_rate_backlog()
    assert (len(bench.pool.runs), bench.dispatcher.deferred) == (1, 2)
    assert [outgoing.delay for outgoing in bench.parked] == pytest.approx([2.0, 3.0, 4.0])
    bench.receive(task_id="urgent", priority=9)
    assert [outgoing.envelope.headers["id"] for outgoing in bench.parked[3:]] == ["id-1"]


@pytest.mark.parametrize(("options", "kept"), [({}, MAX_DEFERRAL / 60), ({"deferred_bytes": 1}, 0)])
def test_rate_limited_requests_are_parked_if_they_are_large_or_would_wait_long(options: dict, kept: int) -> None:
    bench = DispatcherBench(deferred_limit=100, **options)
    bench.rates.limit("tests.add", "1/m")
    for _ in range(31):
        bench.receive()
    bench.find_rate_backlog()
    assert (bench.dispatcher.deferred, len(bench.parked)) == (kept, 30 - kept)


def test_task_that_finishes_during_cancellation_is_not_requeued(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = DispatcherBench()
    request = bench.receive()
    monkeypatch.setattr(bench.pool, "cancel_run", lambda run: bool(bench.pool.run_one()))
    bench.dispatcher.requeue_pending()
    assert request.delivery.settled is Settlement.ACK


def test_requeued_requests_use_no_starts_of_their_rate() -> None:
    """Otherwise every lost connection would delay a backlog by that backlog's whole duration."""
    bench = DispatcherBench(deferred_limit=10)
    bench.rates.limit("tests.add", "1/s")
    for _ in range(6):
        bench.receive()
    bench.dispatcher.requeue_pending()
    assert bench.dispatcher.deferred == 0
    bench.pool.runs.clear()
    for _ in range(5):
        bench.receive()
    bench.advance(1)
    bench.advance(1)
    assert (len(bench.pool.runs), bench.pool.pending) == (2, 3)


def test_revoked_requests_use_no_starts_of_their_rate() -> None:
    bench = DispatcherBench(deferred_limit=10)
    bench.rates.limit("tests.add", "1/s")
    for number in range(6):
        bench.receive(task_id=f"id-{number}")
    bench.dispatcher.revoke([f"id-{number}" for number in range(1, 6)])
    bench.advance(0)
    bench.pool.runs.clear()
    bench.receive(task_id="new")
    bench.advance(1)
    assert (len(bench.pool.runs), bench.dispatcher.deferred) == (1, 0)


def test_setting_same_rate_limit_again_adds_no_delay() -> None:
    bench = DispatcherBench(deferred_limit=10)
    bench.rates.limit("tests.add", "1/s")
    for _ in range(4):
        bench.receive()
    bench.rates.limit("tests.add", "1/s")
    started = []
    for _ in range(3):
        bench.advance(1)
        started.append(len(bench.pool.runs))
    assert started == [2, 3, 4]


def test_changed_rate_limit_applies_to_waiting_requests() -> None:
    bench = DispatcherBench(deferred_limit=10)
    bench.rates.limit("tests.add", "1/m")
    for _ in range(4):
        bench.receive()
    later = bench.receive(eta=bench.later(30))
    bench.rates.limit("tests.add", "1/s")
    for started in (2, 3, 4):
        bench.advance(1)
        assert len(bench.pool.runs) == started
    assert later.stage is Stage.DEFERRED


def test_request_that_expires_waiting_for_slot_is_revoked(bench: DispatcherBench) -> None:
    bench.receive(expires=bench.later(5))
    bench.clock.advance(6)
    bench.pool.run_one()
    assert bench.settled == [Revoked("expired")]


def test_expired_request_is_revoked_despite_future_eta(bench: DispatcherBench) -> None:
    bench.receive(expires=bench.later(0), eta=bench.later(5))
    bench.pool.run_one()
    assert bench.settled == [Revoked("expired")]


def test_expired_on_receipt_is_settled_in_a_slot_and_never_run(bench: DispatcherBench) -> None:
    bench.outcome = lambda request: pytest.fail("it was run")
    bench.receive(expires=bench.later(-1))
    assert bench.settled == [], "storing its result may block, which the loop must not"
    bench.pool.run_one()
    assert bench.settled == [Revoked("expired")]


def test_new_rate_limit_applies_to_requests_waiting_for_slot(bench: DispatcherBench) -> None:
    bench.pool.free_slots = 0
    for _ in range(4):
        bench.receive()
    bench.rates.limit("tests.add", "1/s")
    bench.pool.free_slots = 100
    for started in (1, 2, 3, 4):
        bench.advance(1)
        assert len(bench.pool.runs) == started


@pytest.mark.parametrize("is_open", [True, False])
def test_postponed_request_goes_back_to_the_front_or_to_the_broker(bench: DispatcherBench, is_open: bool) -> None:
    bench.middleware.use([type("Postpones", (Middleware,), {"may_start": lambda self, request: False})()])
    first = bench.receive()
    bench.pool.free_slots = 0
    second = bench.receive()
    bench.pool.run_one()
    bench.pool.is_open = is_open
    bench.advance(0)
    bench.pool.free_slots = 100
    bench.advance(1)
    assert [run.subject for run in bench.pool.runs] == ([first, second] if is_open else [second])
    assert first.delivery.settled is (None if is_open else Settlement.REQUEUE)


def test_prefetch_grows_with_the_moves_under_way_up_to_a_bound(bench: DispatcherBench, monkeypatch) -> None:
    grown = []
    for pending in 0, 10, 5_000:
        monkeypatch.setattr(IdleMover, "pending", pending)
        grown.append(bench.dispatcher.moving)
    assert grown == [0, 10, MAX_PARKING_AHEAD]
