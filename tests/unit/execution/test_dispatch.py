"""The dispatcher: which requests run now, which wait here for their time or their rate, and which are parked."""

from __future__ import annotations

import pytest

from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.errors import EncodeError
from greenworker.execution.dispatch import MAX_DEFERRAL
from greenworker.execution.outcome import Failed, Revoked, Succeeded
from greenworker.execution.request import Request, Stage
from tests.support.dispatch_bench import DispatcherBench
from tests.support.execution import make_request


@pytest.fixture
def bench() -> DispatcherBench:
    return DispatcherBench()


def test_plain_request_runs_and_is_settled(bench: DispatcherBench) -> None:
    request = bench.receive()
    assert request.stage is Stage.WAITING
    bench.pool.run_one()
    assert bench.settled == [Succeeded(None)]
    assert (request.stage, len(bench.ledger)) == (Stage.SETTLED, 0)


def test_a_request_that_fails_by_its_limits_is_settled_without_its_body(bench: DispatcherBench) -> None:
    request, failed = bench.receive(), Failed(EncodeError("no key"), "")

    def enter(request: Request) -> bool:
        request.stopping = failed
        return True

    bench.limits.may_start = enter  # type: ignore[method-assign]
    bench.middleware.refresh()
    bench.pool.run_one()
    assert (bench.settled, bench.executor.started[request.name]) == ([failed], 0)


def test_eta_waits_here_and_then_runs(bench: DispatcherBench) -> None:
    request = bench.receive(eta=bench.later(5))
    assert (request.stage, bench.dispatcher.deferred, len(bench.pool.runs)) == (Stage.DEFERRED, 1, 0)
    bench.advance(5)
    assert (request.stage, bench.dispatcher.deferred, len(bench.pool.runs)) == (Stage.WAITING, 0, 1)


def test_beyond_the_limit_etas_are_parked_with_their_own_message(bench: DispatcherBench) -> None:
    bench.receive(eta=bench.later(50))
    bench.receive(eta=bench.later(50))
    parked = bench.receive(eta=bench.later(50))
    assert parked.stage is Stage.SETTLED
    (outgoing,) = bench.parked
    assert outgoing.envelope is parked.delivery.envelope
    assert outgoing.delay == pytest.approx(50)
    assert len(bench.ledger) == 2


def test_large_messages_wait_on_the_broker_too() -> None:
    """Else ten ETAs could keep all others from being fetched."""
    bench = DispatcherBench(deferred_limit=100, deferred_bytes=500)
    requests = [bench.receive(eta=bench.later(50)) for _ in range(20)]
    waiting = [request for request in requests if request.stage is Stage.DEFERRED]
    assert sum(request.delivery.size for request in waiting) <= 500
    assert 0 < len(waiting) == 20 - len(bench.parked) < 20
    bench.advance(50)
    assert bench.receive(eta=bench.later(50)).stage is Stage.DEFERRED


def test_far_etas_are_parked_for_brokers_give_up_on_who_keeps_a_message(bench: DispatcherBench) -> None:
    assert bench.receive(eta=bench.later(MAX_DEFERRAL + 1)).stage is Stage.SETTLED
    assert [outgoing.delay for outgoing in bench.parked] == [pytest.approx(MAX_DEFERRAL + 1)]


@pytest.mark.parametrize(("arguments", "told"), [({}, False), ({"x-expires": 60_000}, True)])
def test_the_publisher_is_told_of_a_queue_that_does_not_last(
    bench: DispatcherBench, arguments: dict, told: bool
) -> None:
    bench.queues["celery"] = queue = QueueSpec("celery", arguments=arguments)
    bench.receive(eta=bench.later(MAX_DEFERRAL + 1))
    assert [outgoing.queue for outgoing in bench.parked] == [queue if told else None]


def test_nothing_is_parked_where_the_broker_cannot() -> None:
    bench = DispatcherBench(deferred_limit=0, can_park=False)
    assert bench.receive(eta=bench.later(50)).stage is Stage.DEFERRED


@pytest.mark.parametrize("can_park", [True, False])
def test_a_message_is_renewed_by_way_of_the_broker_or_runs_now(can_park: bool) -> None:
    bench = DispatcherBench(can_park=can_park)
    request = make_request(app=bench.app, source=bench.source)
    bench.ledger.add(request)
    bench.dispatcher.republish(request)
    assert [outgoing.delay for outgoing in bench.parked] == [1.0] * can_park
    assert len(bench.pool.runs) == (not can_park)


def test_rate_limited_request_reserves_one_start(bench: DispatcherBench) -> None:
    bench.rates.limit("tests.add", "1/s")
    for _ in range(3):
        bench.receive()
    bench.advance(1)
    assert len(bench.pool.runs) == 2
    bench.advance(1)
    assert len(bench.pool.runs) == 3


def test_rate_limited_requests_beyond_the_limit_come_back_one_after_another() -> None:
    bench = DispatcherBench(deferred_limit=2)
    bench.rates.limit("tests.add", "1/s")
    for _ in range(6):
        bench.receive()
    assert (len(bench.pool.runs), bench.dispatcher.deferred) == (1, 2)
    assert [outgoing.delay for outgoing in bench.parked] == pytest.approx([3.0, 4.0, 5.0])


def test_a_task_that_a_thread_finishes_during_its_cancellation_is_not_requeued(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = DispatcherBench()
    request = bench.receive()
    monkeypatch.setattr(request.run, "cancel", lambda: bool(bench.pool.run_one()))
    bench.dispatcher.requeue_pending()
    assert request.delivery.settled is Settlement.ACK


def test_starts_of_what_is_given_back_are_free_again() -> None:
    """Or each lost connection would put a backlog off by the time that it takes."""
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
    assert (len(bench.pool.runs), bench.dispatcher.deferred) == (2, 3)


def test_starts_of_what_is_revoked_are_free_again() -> None:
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


def test_what_is_given_back_revoked_or_asks_again_leaves_the_line_of_a_shared_rate() -> None:
    bench = DispatcherBench(deferred_limit=10)
    bench.rates.share("tests.add")
    bench.rates.limit("tests.add", "1/s")
    for number in range(6):
        bench.receive(task_id=f"id-{number}")
    bench.dispatcher.rate_changed("tests.add")
    bench.advance(0)
    assert bench.rate.delay == 6
    bench.dispatcher.revoke(["id-0", "id-1"])
    bench.advance(0)
    assert bench.rate.delay == 4
    bench.dispatcher.requeue_pending()
    assert bench.rate.delay == 0


def test_the_same_rate_limit_set_again_delays_nobody() -> None:
    bench = DispatcherBench(deferred_limit=10)
    bench.rates.limit("tests.add", "1/s")
    for _ in range(4):
        bench.receive()
    bench.rates.limit("tests.add", "1/s")
    bench.dispatcher.rate_changed("tests.add")
    bench.advance(0)
    started = []
    for _ in range(3):
        bench.advance(1)
        started.append(len(bench.pool.runs))
    assert started == [2, 3, 4]


def test_a_changed_rate_limit_holds_for_those_that_wait_by_the_old_one() -> None:
    bench = DispatcherBench(deferred_limit=10)
    bench.rates.limit("tests.add", "1/m")
    for _ in range(4):
        bench.receive()
    later = bench.receive(eta=bench.later(30))
    bench.rates.limit("tests.add", "1/s")
    bench.dispatcher.rate_changed("tests.add")
    bench.advance(0)
    assert (len(bench.pool.runs), bench.dispatcher.deferred) == (2, 3)
    bench.advance(2)
    assert (len(bench.pool.runs), bench.dispatcher.deferred) == (4, 1)
    assert later.stage is Stage.DEFERRED


def test_expired_while_it_waited_for_a_slot(bench: DispatcherBench) -> None:
    bench.receive(expires=bench.later(5))
    bench.clock.advance(6)
    bench.pool.run_one()
    assert bench.settled == [Revoked("expired")]


def test_expired_is_dropped_even_if_its_eta_is_ahead(bench: DispatcherBench) -> None:
    bench.receive(expires=bench.later(0), eta=bench.later(5))
    bench.pool.run_one()
    assert bench.settled == [Revoked("expired")]


def test_expired_on_receipt_is_settled_in_a_slot_and_never_run(bench: DispatcherBench) -> None:
    bench.outcome = lambda request: pytest.fail("it was run")
    bench.receive(expires=bench.later(-1))
    assert bench.settled == [], "storing its result may block, which the loop must not"
    bench.pool.run_one()
    assert bench.settled == [Revoked("expired")]


def test_a_new_rate_limit_holds_for_those_that_wait_for_a_slot_or_for_middleware() -> None:
    bench = DispatcherBench(deferred_limit=10)
    held, *queued = [bench.receive() for _ in range(4)]
    bench.limits.may_start = lambda request: False  # type: ignore[method-assign]
    bench.middleware.refresh()
    bench.pool.run_one()
    bench.advance(1)
    bench.rates.limit("tests.add", "1/s")
    bench.dispatcher.rate_changed("tests.add")
    bench.dispatcher.resume(held)
    bench.advance(0)
    assert [each.stage for each in (*queued, held)] == [Stage.WAITING, *[Stage.DEFERRED] * 3]
    bench.advance(3)
    assert {each.stage for each in (*queued, held)} == {Stage.WAITING}
    assert bench.dispatcher.deferred == 0
