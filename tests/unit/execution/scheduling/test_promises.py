"""Every reason to wait, against every promise about tasks that have not started. The clock is fake.

tests/integration/scheduling/test_scheduling.py runs a sample of this table on the real brokers.
"""

from __future__ import annotations

import bisect
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.broker.search import DEPTH
from greenworker.consumer.pacing import FILL_ROUNDS
from greenworker.execution.outcome import Revoked
from greenworker.execution.scheduling import look_ahead
from greenworker.execution.scheduling.gates.limiter import HOLD_TIMEOUT
from tests.support.scheduling.simulated_worker import FLOWING, HELD, OTHER, STEP, STOPPING, World
from tests.support.tiers import quick_only

WORLDS = ("redis", "rabbitmq", "redis-processes", "rabbitmq-processes")
SIDE_QUEUES = ("max_running", *STOPPING)
BACKLOG = 200  # 100 s of work


def reasons(*names: str, but: tuple[str, ...] = ()) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("reason", [each for each in names or FLOWING + STOPPING if each not in but])


@pytest.fixture(params=quick_only(WORLDS, "redis", "rabbitmq-processes"))
def world(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path, can_release="redis" in request.param)
    world.processes = 2 if "processes" in request.param else 1
    with world.cleanup:
        yield world


def with_backlog(world: World, *reasons: str, seconds: float = 5.0, **options):
    worker = world.start_worker(*reasons, **options)
    world.send(HELD, BACKLOG)
    world.run(seconds)
    return worker


def slots_for(world: World) -> int:
    """RabbitMQ takes nothing back, and a worker takes a sixteenth of its slots ahead there: see ``pacing``."""
    return 1_000 if world.can_release else FILL_ROUNDS * look_ahead.MIN_KEPT


# --- 1. The most urgent task that can start is next. Crash suspects take turns by their number of crashes.


@reasons(*FLOWING, but=("quarantine",))
def test_a_backlog_starts_in_order_and_at_full_speed(world: World, reason: str) -> None:
    with_backlog(world, reason, seconds=30)
    started = world.started()
    assert 55 <= len(started) <= 66
    assert started == [f"{HELD}-{number}" for number in range(len(started))]


@reasons("slots", "database", "pool", "child")
def test_processes_start_a_backlog_nearly_in_order(world: World, reason: str) -> None:
    world.processes = 3
    for _ in range(world.processes):
        world.start_worker(reason)
    tasks = world.send(HELD, 600, seconds=0.2)
    world.run(15)
    assert len(world.started()) >= 400
    assert max(abs(tasks.index(task) - place) for place, task in enumerate(world.started())) <= 24


@reasons("database", "child")
def test_one_of_several_processes_looks_past_a_backlog_that_does_not_move(tmp_path: Path, reason: str) -> None:
    world = World(tmp_path, can_release=True)
    world.processes = 2
    world.is_locked = True
    with_backlog(world, reason, seconds=0)
    tasks = world.send(OTHER, seconds=0)
    world.run(look_ahead.HELD_AFTER + 1)
    assert world.started(OTHER) == tasks


@reasons(*FLOWING, but=("quarantine",))
@pytest.mark.parametrize("urgent", [{"priority": 9}, {"queue": "urgent"}], ids=["priority", "queue"])
def test_an_urgent_task_passes_the_backlog(world: World, reason: str, urgent: dict) -> None:
    with_backlog(world, reason, slots=slots_for(world))
    before = len(world.started())
    (task,) = world.send(HELD, **urgent)
    world.run(4)
    assert world.started().index(task) - before <= 6


@pytest.mark.quick_cases("redis")
@reasons(*FLOWING, but=("quarantine", "max_running"))
def test_queues_share_the_starts_by_weight(world: World, reason: str) -> None:
    """``max_running`` has permits for each queue."""
    world.start_worker(reason, weight=3)
    world.send(HELD, BACKLOG)
    world.send(HELD, BACKLOG, queue="urgent")
    world.run(30)
    queues = [request.delivery.queue for _, _, request in world.starts[4:]]
    assert len(queues) >= 48
    assert all(8 <= queues[start : start + 12].count("urgent") <= 10 for start in range(len(queues) - 12))


def test_an_idle_queue_saves_no_turns(world: World) -> None:
    with_backlog(world, "slots", seconds=20, weight=3)
    world.send(HELD, BACKLOG, queue="urgent")
    world.run(4)
    before = len(world.starts)
    world.run(10)
    assert sum(request.delivery.queue == "celery" for _, _, request in world.starts[before:]) >= 4


@reasons(but=("quarantine", *SIDE_QUEUES))
def test_an_urgent_message_arrives_while_nothing_ends(tmp_path: Path, reason: str) -> None:
    """On RabbitMQ, it arrives when the next task starts."""
    world = World(tmp_path, can_release=True)
    world.is_locked = True
    worker = with_backlog(world, reason, seconds=21, rate="1/m")
    for _ in range(5):
        (task,) = world.send(HELD, priority=9 + len(worker.waiting) + world.deliveries)
        world.run(2)
        assert task in [request.id for request in worker.waiting]


@reasons(but=("slots",))
def test_other_queues_flow_past_the_backlog(world: World, reason: str) -> None:
    with_backlog(world, reason, seconds=15)
    tasks = world.send(OTHER, 100, queue="urgent", seconds=0)
    world.run(2)
    assert world.started(OTHER) == tasks


@reasons(but=("slots",))
def test_other_names_pass_the_backlog_in_its_own_queue(world: World, reason: str) -> None:
    """On RabbitMQ they wait for their turn, as in Celery, unless the backlog is parked or waits for a rate limit."""
    worker = with_backlog(world, reason, seconds=15, slots=slots_for(world))
    tasks = world.send(OTHER, seconds=0)
    world.run(0.5)
    if world.can_release or reason in {"rate", *SIDE_QUEUES}:
        assert world.started(OTHER) == tasks
    elif reason != "quarantine":
        assert (world.started(OTHER), len(worker.waiting) <= 2 * look_ahead.MIN_KEPT) == ([], True)


@reasons("database", "child")
def test_many_tasks_pass_a_backlog_that_stays_on_the_broker(tmp_path: Path, reason: str) -> None:
    world = World(tmp_path, can_release=True)
    worker = with_backlog(world, reason)
    before = world.deliveries - len(world.starts) - len(worker.waiting)
    tasks = world.send(OTHER, 1_000, seconds=0)
    world.run(2)
    assert world.started(OTHER) == tasks
    assert world.deliveries - len(world.starts) - len(worker.waiting) <= before + 2  # returned, for an urgent one


def test_another_task_name_does_not_make_a_worker_take_a_rate_limited_backlog(tmp_path: Path) -> None:
    world = World(tmp_path, can_release=True)
    worker = world.start_worker("rate")
    world.send(HELD, BACKLOG)
    world.run(2)
    tasks = world.send(OTHER, seconds=0)
    world.run(10)
    assert world.started(OTHER) == tasks
    assert len(worker.waiting) < BACKLOG / 4


def test_workers_share_a_deep_rate_limited_backlog_and_find_the_tasks_behind_it(tmp_path: Path) -> None:
    world = World(tmp_path, can_release=True)
    first = world.start_worker("rate")
    backlog, others = [], []
    for _ in range(3):
        backlog += world.send(HELD, DEPTH + 100)
        others += world.send(OTHER, 10, seconds=0)
    world.run(5)
    assert world.started(OTHER) == others
    second = world.start_worker("rate")
    before = len(world.starts)
    for _ in range(10):
        others += world.send(OTHER, seconds=0)
        world.run(1)
        assert world.started(OTHER) == others
    counts = Counter(worker for _, worker, request in world.starts[before:] if request.name == HELD)
    assert min(counts[first], counts[second]) >= 18
    assert max(len(first.waiting), len(second.waiting)) <= 8
    assert not world.parked
    assert set(world.started()) <= set(backlog[:70])


def test_a_search_keeps_its_place_at_the_end_of_a_backlog_of_large_messages(tmp_path: Path) -> None:
    world = World(tmp_path, can_release=True)
    world.reach, world.search_pause = 200, 0.4
    world.start_worker("rate", rate="4/s")
    world.send(HELD, 5 * world.reach, seconds=0)
    world.run(10)
    others = []
    for _ in range(20):
        others += world.send(OTHER, 4, seconds=0)
        world.run(1.25)
        assert world.started(OTHER) == others


@pytest.mark.parametrize("rate", ["6/m", "1/h"])
def test_a_backlog_stays_in_its_queue_if_its_rate_is_lowered(tmp_path: Path, rate: str) -> None:
    """Parked tasks would keep their delays, which can be days, after the rate has been raised again."""
    world = World(tmp_path, can_release=True)
    worker = world.start_worker("rate", rate="20/s")
    world.send(HELD, 1_000, seconds=0)
    world.run(5)
    worker.rates.limit(HELD, rate)
    world.run(15)
    assert (world.parked, len(worker.waiting) <= 2 * look_ahead.MIN_RETURNABLE) == (0, True)
    worker.rates.limit(HELD, "20/s")
    world.run(60)
    assert len(world.started()) == 1_000


def test_a_search_finds_a_task_that_its_priority_has_put_near_the_front(tmp_path: Path) -> None:
    world = World(tmp_path, can_release=True)
    world.start_worker("rate")
    world.send(HELD, 100, priority=5)
    world.send(HELD, 2 * DEPTH)
    world.run(5)
    tasks = world.send(OTHER, seconds=0, priority=5)
    world.run(3)
    assert world.started(OTHER) == tasks


def test_a_search_begins_at_the_front_again_once_the_skipped_backlog_is_gone(tmp_path: Path) -> None:
    """Another worker or a purge has taken it, and the queue has filled again."""
    world = World(tmp_path, can_release=True)
    world.start_worker("rate")
    world.send(HELD, 3 * DEPTH)
    world.run(5)
    world.queues["celery"].clear()
    world.send(HELD, 100)
    tasks = world.send(OTHER, seconds=0)
    world.run(5)
    assert world.started(OTHER) == tasks


@pytest.mark.parametrize("can_search", [False, True])
def test_a_rate_limited_backlog_stays_in_its_queue_only_if_the_worker_searches(tmp_path: Path, can_search) -> None:
    world = World(tmp_path, can_release=True)
    worker = world.start_worker("rate")
    worker.dispatcher.can_search = can_search
    world.send(HELD, BACKLOG)
    tasks = world.send(OTHER, seconds=0)
    world.run(5)
    assert world.started(OTHER) == tasks
    assert (len(world.queues["celery"]) > BACKLOG / 2) == can_search


def test_a_rate_limit_never_delays_other_names(world: World) -> None:
    world.start_worker("rate")
    tasks = world.send(OTHER, seconds=0)
    world.send(HELD, BACKLOG)
    world.run(2)
    steps_to_search = round(0.5 / STEP) if world.can_release else 0
    for _ in range(round(20 / STEP)):
        tasks += world.send(OTHER, seconds=0)
        world.run(STEP)
        due = tasks[: max(0, len(tasks) - steps_to_search)]
        assert world.started(OTHER)[: len(due)] == due


# --- 2. A worker holds only what it will start soon. Crash suspects are needed together, to find the cause.


@pytest.mark.quick_cases("redis")
@reasons(but=("quarantine",))
def test_a_worker_holds_a_few_seconds_of_work(world: World, reason: str) -> None:
    if reason == "rate" and not world.can_release:  # as in Celery, so that other tasks pass: see test_dispatch
        assert len(with_backlog(world, reason).waiting) > BACKLOG * 0.8
        return
    worker = with_backlog(world, reason, slots=slots_for(world))
    for _ in range(round(40 / STEP)):
        world.run(STEP)
        assert len(worker.waiting) <= (8 if world.can_release else 2 * look_ahead.MIN_KEPT)  # two start in a second
    assert not world.parked
    assert not any(request.returned for _, _, request in world.starts)
    assert world.deliveries <= BACKLOG * (2 if reason in SIDE_QUEUES or reason == "rate" else 0.75)


@reasons("database", "pool", "child")
def test_on_rabbitmq_a_large_worker_holds_a_sixteenth_of_its_slots(tmp_path: Path, reason: str) -> None:
    world = World(tmp_path, can_release=False)
    worker = with_backlog(world, reason, seconds=15, slots=1_000)
    assert len(worker.waiting) <= 1_000 // FILL_ROUNDS


@pytest.mark.quick_cases("redis")
@reasons(*FLOWING, but=("quarantine", "max_running"))
def test_a_new_worker_gets_its_share(world: World, reason: str) -> None:
    first = with_backlog(world, reason, seconds=15)
    second = world.start_worker(reason)
    before = len(world.starts)
    world.run(30)
    counts = Counter(worker for _, worker, _ in world.starts[before:])
    assert counts[first] >= 55
    assert counts[second] >= 50 or (reason == "rate" and not world.can_release)


def test_a_worker_that_slow_tasks_have_filled_leaves_the_rest_to_a_second_one(world: World) -> None:
    first = world.start_worker(slots=100)
    world.send(HELD, 200, seconds=600)
    world.run(5)
    second = world.start_worker(slots=100)
    world.run(5)
    assert (first.pool.busy, second.pool.busy >= 75) == (100, True)


def test_rabbitmq_gets_back_what_a_stall_has_left_in_the_worker(tmp_path: Path) -> None:
    """Otherwise its consumer_timeout would close the channel, and the running tasks would run twice."""
    world = World(tmp_path, can_release=False)
    worker = world.start_worker("database")
    world.send(HELD, 1_000, seconds=STEP)
    world.run(5)
    world.is_locked = True
    world.run(look_ahead.REPUBLISH_AFTER)
    assert len(worker.waiting) > 60
    world.run(100)
    assert len(worker.waiting) <= 2 * look_ahead.MIN_KEPT
    world.is_locked = False
    world.run(60)
    assert len(set(world.started())) == len(world.started()) == 1_000
    assert not any(request.returned for _, _, request in world.starts)


@pytest.mark.parametrize("quick", [OTHER, HELD])
def test_slow_tasks_that_follow_quick_ones_go_back_in_order(world: World, quick: str) -> None:
    first = world.start_worker("database")
    world.send(quick, 400, seconds=0)
    world.run(0.5)
    slow = world.send(HELD, 100, seconds=60)
    world.run(STEP)
    assert len(first.waiting) > 90
    world.run(1.5)
    second = world.start_worker("database")
    world.run(45)
    assert second.pool.busy == 2
    assert len(first.waiting) <= 2 * look_ahead.MIN_KEPT
    assert not any(request.returned for _, _, request in world.starts)
    queued = [each.message.id for each in sorted(world.queues["celery"])]
    assert queued == sorted(queued, key=slow.index)


@reasons("child", "rate")
def test_a_task_that_waits_at_a_later_gate_gives_up_its_permit(world: World, reason: str) -> None:
    world.start_worker("max_running", reason, rate="1/m", permits=4)
    world.send(HELD, 20, seconds=1_000)
    world.run(HOLD_TIMEOUT + 1)
    before = len(world.starts)
    world.start_worker("max_running", permits=4)
    world.workers.reverse()  # the first in the list takes the new messages
    world.send(HELD, 20, seconds=1_000)
    world.run(5)
    assert before < len(world.starts) == 4


@reasons("slots", "child", "rate")
def test_a_task_that_has_given_up_its_permit_still_starts(world: World, reason: str) -> None:
    world.start_worker("max_running", reason, rate="12/m", permits=4)
    tasks = world.send(HELD, 10, seconds=4 * HOLD_TIMEOUT)
    world.run(60)
    assert sorted(world.started()) == sorted(tasks)


# --- 3. Rates hold for actual starts


@pytest.mark.quick_cases("redis")
@reasons(*FLOWING, but=("rate",))
def test_a_rate_holds_after_a_stall(world: World, reason: str) -> None:
    world.start_worker(reason, "rate", rate="10/s")
    world.send(HELD, 400, seconds=STEP)
    world.run(3)
    world.is_locked = True
    world.run(20)
    world.is_locked = False
    before = len(world.starts)
    world.run(5)
    times = [at for at, _, _ in world.starts]
    assert len(times) - before >= 40
    assert max(bisect.bisect_left(times, at + 0.999) - index for index, at in enumerate(times)) <= 12


# --- 4. Waiting costs no slot, no early ack and no time limit


@reasons()
def test_a_waiting_task_has_no_slot_ack_or_time_limit(world: World, reason: str) -> None:
    world.is_locked = reason != "rate"
    worker = with_backlog(world, reason, seconds=8)
    on_broker = sum(map(len, world.queues.values()))
    assert len(world.starts) + len(worker.waiting) + on_broker == BACKLOG
    assert worker.pool.busy <= {"pool": 4, "quarantine": 14}.get(reason, 2)  # the first to find it full; a group
    for request in worker.waiting:
        assert (request.run, request.delivery.settled, request.started_at, request.limits) == (None, None, 0.0, None)


# --- 5. Revoke, expiry, purge, reconnect and shutdown reach every waiting task


def with_waiting_tasks(world: World, reason: str, **options):
    """Return a worker in which nothing ends, and the ids of the tasks that wait there."""
    world.is_locked = True
    worker = world.start_worker(reason, rate="1/m")
    world.send(HELD, 8, **options)
    world.run(0.5)
    assert worker.waiting
    return worker, [request.id for request in worker.waiting]


@reasons(but=SIDE_QUEUES)
@pytest.mark.parametrize("cause", ["revoked", "expired"])
def test_a_waiting_task_is_settled_when_it_is_revoked_or_expires(world: World, reason: str, cause: str) -> None:
    worker, ids = with_waiting_tasks(world, reason, expires=0.7 if cause == "expired" else None)
    if cause == "revoked":
        worker.dispatcher.revoke(ids)
    world.run(1.0)
    worker.pool.size += 1  # storing a result needs a slot
    world.run(2 * STEP)
    assert [worker.outcomes.get(each) for each in ids] == [Revoked(cause)] * len(ids)


@reasons(but=SIDE_QUEUES)
@pytest.mark.parametrize("action", ["purge", "requeue"])
def test_a_waiting_task_is_purged_or_requeued(world: World, reason: str, action: str) -> None:
    """A lost connection and a shutdown both requeue."""
    worker, ids = with_waiting_tasks(world, reason)
    if action == "purge":
        worker.dispatcher.drop(["celery"])
    else:
        worker.dispatcher.requeue_pending()
    assert (worker.waiting, worker.pool.pending) == ([], 0)
    assert {each.message.id for each in world.queues["celery"]} >= set(ids if action == "requeue" else ())
    world.queues.clear()
    world.is_locked = False
    world.run(65)
    assert not set(ids) & set(world.started())


@reasons("max_running", "breaker")
def test_a_task_that_is_requeued_while_it_asks_for_a_permit_does_not_keep_it(world: World, reason: str) -> None:
    worker = world.start_worker(reason)
    tasks = world.send(HELD, 2)
    worker.source.pump()
    worker.calls.popleft()()  # the sweep
    worker.calls.popleft()()  # the question
    worker.dispatcher.requeue_pending()
    world.run(0.5)
    assert sorted(world.started()) == (tasks if reason == "max_running" else [])
    assert worker.pool.pending == 0


# --- 6. The worker says what each task waits for. In a side queue, the name of the queue does.


@reasons()
def test_the_reason_is_known(world: World, reason: str) -> None:
    worker = with_backlog(world, reason, seconds=5.5)
    found = {worker.scheduler.waits_for(request).reason for request in worker.waiting}
    if reason in SIDE_QUEUES:
        assert not found
        assert [name for name, messages in world.queues.items() if messages and ".side." in name]
    else:
        assert found == {{"database": "pool"}.get(reason, reason)}


# --- 7. Nothing depends on a move. tests/integration/scheduling/test_broker_pressure.py has real refusals.


def test_a_limit_runs_at_full_speed_while_moves_are_refused(world: World) -> None:
    world.mover.refuses = True
    with_backlog(world, "max_running", seconds=30)
    assert 55 <= len(set(world.started())) == len(world.started()) <= 62


@reasons(*SIDE_QUEUES)
@pytest.mark.parametrize("action", ["accept", "purge", "requeue"])
def test_held_messages_are_parked_later_or_purged_or_requeued(world: World, reason: str, action: str) -> None:
    world.mover.refuses = world.is_locked = True
    worker = world.start_worker(reason)
    world.send(HELD, 8)
    world.run(2)
    left = 8 - len(world.starts)
    assert (left, any(world.queues.values())) == (6 if reason == "max_running" else 8, False)
    if action == "accept":
        world.mover.refuses = False
        world.run(1)
        assert sum(len(messages) for name, messages in world.queues.items() if ".side." in name) == left
    elif action == "purge":
        assert len(worker.dispatcher.drop(["celery"])) == left
    else:
        worker.dispatcher.requeue_pending()
        assert len(world.queues["celery"]) == left
    assert not worker.source.unsettled


def test_a_backlog_that_cannot_be_handed_back_runs_here(tmp_path: Path) -> None:
    world = World(tmp_path, can_release=False)
    world.mover.refuses = True
    world.start_worker("database")
    tasks = world.send(HELD, 1_000, seconds=STEP)
    world.run(5)
    world.is_locked = True
    world.run(100)
    world.is_locked = False
    world.run(60)
    assert (world.started(), world.deliveries) == (tasks, len(tasks))
