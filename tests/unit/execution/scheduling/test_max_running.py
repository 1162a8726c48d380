"""The ``max_running`` limiter: side queue sweeps, permit store failures, and matching messages to full keys."""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.notation import parse_max_running
from greenworker.broker.limits.store import SIDE_QUEUE_PAGE_SIZE, LimitStoreOptions, PermitClaim, SideQueue
from greenworker.broker.sqlite.limits import SqliteLimits
from greenworker.errors import LimitStoreError
from greenworker.execution.ledger import Ledger
from greenworker.execution.outcome import Failed
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.limiter import STORE_RETRY_DELAY, FullKey, FullKeys
from greenworker.execution.scheduling.gates.max_running import MaxRunningLimiter
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.side_queues.listing import FULL_SWEEP_INTERVAL, SideQueueListing
from greenworker.execution.scheduling.side_queues.queues import BACKGROUND_BUDGET
from greenworker.execution.scheduling.waits import LIMIT_STORE
from greenworker.protocol.message import Envelope
from greenworker.worker.timer import HeapTimer
from tests.support.clocks import FakeClock
from tests.support.execution.fakes import RecordingSource, make_request, raising
from tests.support.scheduling.dispatch_bench import make_side_queues

SIDE = SideQueue("celery", "shop.add", "key")


@pytest.fixture
def calls(tmp_path: Path) -> Iterator[LimitClient]:
    calls = LimitClient(SqliteLimits(tmp_path / "limits.db", LimitStoreOptions(create=True)), 60.0)
    calls.start()
    yield calls
    calls.stop()


class Consumer:
    """A fake consumer whose ``fetch`` returns ``found``."""

    def __init__(self, found: int | None) -> None:
        self.found = found
        self.fetched: list[str] = []
        self.on_fetch: Callable[[], object] = lambda: None

    def consumes(self, queue: str) -> bool:
        return True

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        self.fetched.append(queue.name)
        self.on_fetch()
        return self.found


def limit_of(task: str, given: str | int, function: Callable[..., Any]) -> KeyedLimit:
    limit = parse_max_running(task, given, function)
    return KeyedLimit(task, limit.key, count=limit.count)


def make_places(
    calls: LimitClient,
    consumer: Consumer,
    *,
    ledger: Ledger | None = None,
    resume: Any = None,
    clock: FakeClock | None = None,
    call_soon: Callable[[Callable[[], None]], None] = lambda call: call(),
) -> MaxRunningLimiter:
    """Return a limiter for a consumer of all queues. It moves no messages."""
    clock = clock or FakeClock()
    timer = HeapTimer(clock)
    side_queues = make_side_queues(None, timer, clock, call_soon, consumer=consumer)
    return MaxRunningLimiter(
        calls=calls,
        side_queues=side_queues,
        listing=SideQueueListing(calls, side_queues, ledger=ledger or Ledger(), timer=timer, clock=clock),
        timer=timer,
        clock=clock,
        call_soon=call_soon,
        resume=resume,
        lock=threading.RLock(),
        family="here",
    )


def start_sweeping(calls: LimitClient, places: MaxRunningLimiter) -> None:
    """Limit SIDE's task, and wait for the first sweep."""
    places.limit(SIDE.task, limit_of("shop.add", 1, lambda: None))
    places.start()
    swept = threading.Event()
    calls.call(swept.set)
    assert swept.wait(10.0)


@pytest.mark.parametrize("acked", [False, True])
def test_a_side_queue_stays_in_use_while_a_message_from_it_is_unacked(calls: LimitClient, acked: bool) -> None:
    """RabbitMQ reports the queue as empty, but if it were deleted the message could not be requeued."""
    calls.store.mark_side_queue(SIDE)
    [answer] = calls.store.acquire([PermitClaim("marks", "reader", 1.0, permits=0, side=SIDE.entry)])
    request = make_request()
    request.delivery.fetched_from = SIDE.name
    ledger = Ledger()
    ledger.add(request)
    if acked:
        request.delivery.ack()
    start_sweeping(calls, make_places(calls, Consumer(0), ledger=ledger))
    assert calls.store.forget(SIDE, answer.mark) is acked


def test_sweep_pages_past_unrelated_side_queues(calls: LimitClient) -> None:
    """Such queues belong to another app or to a task that was removed."""
    for number in range(SIDE_QUEUE_PAGE_SIZE):
        calls.store.mark_side_queue(SideQueue("celery", "shop.old", str(number)))
    calls.store.mark_side_queue(SIDE)
    consumer = Consumer(0)
    start_sweeping(calls, make_places(calls, consumer))
    assert consumer.fetched == [SIDE.name]


def test_full_sweeps_take_turns_with_the_pages(calls: LimitClient) -> None:
    sides = [SideQueue("celery", SIDE.task, str(number)) for number in range(SIDE_QUEUE_PAGE_SIZE + 1)]
    calls.store.mark_side_queue(*sides)
    clock, consumer = FakeClock(), Consumer(0)
    places = make_places(calls, consumer, clock=clock)
    start_sweeping(calls, places)
    assert len(consumer.fetched) == SIDE_QUEUE_PAGE_SIZE
    clock.advance(FULL_SWEEP_INTERVAL)
    places._listing.sweep()
    assert sorted(consumer.fetched) == sorted(side.name for side in sides)


def test_sweep_yields_to_loop_within_time_budget(calls: LimitClient) -> None:
    """There may be thousands of side queues, and RabbitMQ takes some time for each."""
    clock, turns, consumer = FakeClock(), deque[Callable[[], None]](), Consumer(0)
    for number in range(50):
        calls.store.mark_side_queue(SideQueue("celery", SIDE.task, str(number)))
    places = make_places(calls, consumer, clock=clock, call_soon=turns.append)
    consumer.on_fetch = lambda: clock.advance(BACKGROUND_BUDGET / 5)
    start_sweeping(calls, places)
    counts = []
    while turns:
        before = len(consumer.fetched)
        turns.popleft()()
        counts.append(len(consumer.fetched) - before)
    assert (sum(counts), max(counts)) == (50, 5)


def test_task_fails_if_limit_key_cannot_be_computed(calls: LimitClient) -> None:
    """The argument may be a set, which YAML and pickle can carry. Requeueing the message would loop forever."""
    places = make_places(calls, Consumer(0))
    places.limit("tests.add", limit_of("tests.add", "1 per argument tags", lambda tags: None))
    request = make_request()
    request.message.args = [{"a", "b"}]
    assert places.acquire(request, None, Batch(0.0)) is None
    assert isinstance(request.stopping, Failed)
    assert "the values that identify a call must be JSON-serializable" in str(request.stopping.error)


def test_task_waits_without_slot_while_limit_store_is_unavailable(
    calls: LimitClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message is not requeued, because the broker may drop it after too many redeliveries."""
    resumed: queue.Queue[Request] = queue.Queue()
    clock = FakeClock()
    places = make_places(calls, Consumer(0), clock=clock, resume=resumed.put)
    places.limit("tests.add", limit_of("tests.add", 1, lambda: None))
    request = make_request()

    def ask() -> object:
        places.acquire(request, None, Batch(clock.monotonic())).then(request)
        assert resumed.get(timeout=10) is request
        return places.acquire(request, None, Batch(clock.monotonic()))

    take = calls.store.acquire
    monkeypatch.setattr(calls.store, "acquire", lambda claims: raising(LimitStoreError("away"))())
    assert ask() is LIMIT_STORE
    clock.advance(STORE_RETRY_DELAY)
    monkeypatch.setattr(calls.store, "acquire", take)
    assert ask() is None


# --- messages moved to a side queue by their headers alone

TASK = "shop.export"
KEY = parse_max_running("here", "2 per header tenant", lambda report: report).key
TENANT = SideQueue("celery", TASK, KEY.of(TASK, ("sales",), {}, {"tenant": "acme"}))


def delivery(headers: Mapping[str, Any], *, queue: str = "celery", fetched_from: str = "") -> Delivery:
    envelope = Envelope(b"not looked into", None, None, {"task": TASK, "tenant": "acme", **headers}, {})
    return Delivery(1, queue, envelope, "", queue, False, RecordingSource(), fetched_from=fetched_from)


@pytest.fixture
def keys() -> FullKeys:
    keys = FullKeys()
    keys.limit(TASK, KeyedLimit(TASK, KEY))
    keys.add(FullKey(TENANT, 10.0))
    return keys


def test_message_for_full_key_is_matched_by_headers(keys: FullKeys) -> None:
    found = keys.find(delivery({}))
    assert found is not None
    assert found.side == TENANT


@pytest.mark.parametrize(
    "headers",
    [
        {"tenant": "other"},
        {"tenant": 1},
        {"tenant": ["acme"]},
        {"tenant": None},
        {"task": "shop.add"},
        {"task": ["x"]},
        {"eta": "2030-01-01T00:00:00+00:00"},
    ],
)
def test_message_with_other_headers_is_not_matched(keys: FullKeys, headers: Mapping[str, Any]) -> None:
    assert keys.find(delivery(headers)) is None


def test_full_keys_are_tracked_per_queue(keys: FullKeys) -> None:
    assert keys.find(delivery({}, queue="mail")) is None


def test_message_from_side_queue_is_not_moved_back(keys: FullKeys) -> None:
    assert keys.find(delivery({}, fetched_from=TENANT.name)) is None


def test_key_is_full_until_discarded_or_expired(keys: FullKeys) -> None:
    keys.forget(10.0)
    assert keys.get(TENANT) is not None
    keys.forget(10.1)
    assert not keys
    keys.add(FullKey(TENANT, 10.0))
    keys.discard(TENANT)
    keys.discard(TENANT)
    assert keys.find(delivery({})) is None
