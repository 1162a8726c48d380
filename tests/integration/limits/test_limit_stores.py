"""The contract of a limit store, tested against each implementation."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.limits import client as limit_client
from greenworker.broker.limits.store import (
    HORIZON,
    NO_MARK,
    RUNNING,
    WAITING,
    BurstSwap,
    ClaimResult,
    LimitStore,
    LimitStoreOptions,
    PermitClaim,
    SideQueue,
    StartsClaim,
    TaskLocation,
)
from greenworker.errors import LimitStoreError, StateFolderError
from tests.support.polling import wait_until
from tests.support.servers.redis_server import RedisServer, client

LONG, SHORT = 60.0, 0.1  # seconds
SIDE = SideQueue("celery", "shop.add", "key")
OPTIONS = LimitStoreOptions(create=True)


@pytest.fixture(scope="module")
def full_redis(tmp_path_factory: pytest.TempPathFactory, redis_module_url: str) -> Iterator[RedisServer]:
    with RedisServer(tmp_path_factory.mktemp("full")) as server:
        with client(server.url()) as redis:
            redis.config_set("maxmemory", 1)
        yield server


@pytest.fixture(params=["redis", "full_redis", "sqlite", "postgresql"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LimitStore]:
    url = f"sqlite:///{tmp_path}/broker.db"
    if request.param in {"redis", "postgresql"}:
        url = request.getfixturevalue(f"{request.param}_url")
    elif request.param == "full_redis":
        url = request.getfixturevalue("full_redis").new_database()
    store = make_driver([url], ConnectionOptions()).limit_store(OPTIONS)
    assert store is not None
    yield store
    store.close()


def holders(store: LimitStore, *claims: PermitClaim) -> list[str]:
    return [answer.holder for answer in store.acquire(claims)]


def test_permits_per_name_are_limited(store: LimitStore) -> None:
    first, second, third = (PermitClaim("name", holder, LONG, permits=2) for holder in "abc")
    assert holders(store, first, second, third) == ["a", "b", "a"]
    assert holders(store, first) == ["a"]  # a holder keeps its permit
    assert store.release([(first, NO_MARK), (first, NO_MARK)]) == [None, None]
    assert holders(store, third, first) == ["c", "b"]
    assert holders(store, PermitClaim("other", "a", LONG)) == ["a"]


def test_a_group_has_its_own_limit_within_the_total(store: LimitStore) -> None:
    def is_granted(holder: str, group_permits: int) -> bool:
        claim = PermitClaim("name", holder, LONG, permits=3, group="new:", group_permits=group_permits)
        return holders(store, claim) == [holder]

    store.acquire([PermitClaim("name", "old", LONG)])
    assert is_granted("new:a", 1)
    assert not is_granted("new:b", 1)
    assert is_granted("new:b", 8)
    assert not is_granted("new:c", 8)


def test_only_one_concurrent_claim_gets_permit(store: LimitStore) -> None:
    claims = [PermitClaim("name", str(number), LONG) for number in range(200)]
    with ThreadPoolExecutor(8) as threads:
        answers = list(threads.map(lambda claim: store.acquire([claim])[0].holder, claims))
    assert len(set(answers)) == 1


def test_lease_expires_unless_renewed(store: LimitStore) -> None:
    kept, lost = PermitClaim("kept", "a", LONG), PermitClaim("lost", "a", SHORT)
    store.acquire([PermitClaim("kept", "a", SHORT), lost])
    store.renew([kept])
    wait_until(lambda: holders(store, PermitClaim("lost", "b", LONG)) == ["b"], 5.0, "the lease is over")
    assert holders(store, PermitClaim("kept", "b", LONG)) == ["a"]
    assert store.renew([kept, lost]) == [True, False]  # too late: the permit has a new holder
    assert holders(store, PermitClaim("lost", "c", LONG)) == ["b"]


@pytest.mark.parametrize("hours", [-1, 1])
def test_sqlite_leases_are_unaffected_by_clock_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hours: int
) -> None:
    store = make_driver([f"sqlite:///{tmp_path}/broker.db"], ConnectionOptions()).limit_store(OPTIONS)
    assert store is not None
    store.acquire([PermitClaim("ends", "a", SHORT), PermitClaim("lasts", "a", LONG)])
    real_time = time.time
    monkeypatch.setattr(time, "time", lambda: real_time() + hours * 3_600)
    wait_until(lambda: holders(store, PermitClaim("ends", "b", LONG)) == ["b"], 5.0, "the lease is over")
    assert holders(store, PermitClaim("lasts", "b", LONG)) == ["a"]
    store.close()


def test_sqlite_leases_survive_reboot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The message of a unique task is still queued after a reboot."""
    store = make_driver([f"sqlite:///{tmp_path}/broker.db"], ConnectionOptions()).limit_store(OPTIONS)
    assert store is not None
    store.acquire([PermitClaim("ends", "a", LONG), PermitClaim("lasts", "a", 10 * LONG)])
    store.close()
    real_time, real_monotonic = time.time, time.monotonic
    monkeypatch.setattr(time, "time", lambda: real_time() + 2 * LONG)
    monkeypatch.setattr(time, "monotonic", lambda: real_monotonic() - 1_000)
    monkeypatch.setattr("greenworker.broker.sqlite.limits.boot_id", lambda: "the next")
    assert holders(store, PermitClaim("ends", "b", LONG), PermitClaim("lasts", "b", LONG)) == ["b", "a"]
    store.close()


def test_renew_reacquires_permits_lost_by_store(store: LimitStore) -> None:
    """Only as many claims succeed as there are permits."""
    claims = [PermitClaim("name", holder, LONG, permits=2) for holder in "abc"]
    assert store.renew(claims) == [True, True, False]
    assert holders(store, claims[2]) == ["a"]


def test_renewing_lost_permit_restores_its_side_queue(store: LimitStore) -> None:
    """The list of side queues was lost too. Without this, messages in them would never be consumed."""
    holds, unheard = PermitClaim("name", "a", LONG, side=SIDE.entry), PermitClaim("name", "b", LONG, side=SIDE.entry)
    marks: list[str | None] = []
    for claim in (holds, unheard):
        store.renew([claim])
        assert store.side_queues(LONG) == [SIDE]
        marks += store.release([(holds, NO_MARK)])
    first, second = marks
    assert first != second != NO_MARK
    assert store.release([(holds, second)]) == [None]


def test_permit_is_kept_while_messages_are_added_to_side_queue(store: LimitStore) -> None:
    holds = PermitClaim("name", "a", LONG, side=SIDE.entry)
    assert store.acquire([holds]) == [ClaimResult("a", NO_MARK)]
    [refused] = store.acquire([PermitClaim("name", "b", LONG, side=SIDE.entry, will_defer=True)])
    assert refused.holder == "a"
    assert refused.mark != NO_MARK
    assert store.release([(holds, NO_MARK)]) == [refused.mark]
    store.mark_side_queue(SIDE)
    [newest] = store.release([(holds, refused.mark)])
    assert newest not in {None, refused.mark}
    assert holders(store, PermitClaim("name", "b", LONG, side=SIDE.entry)) == ["a"]
    assert store.release([(holds, str(newest))]) == [None]
    assert store.acquire([holds]) == [ClaimResult("a", str(newest))]


def test_denied_claim_reports_holder(store: LimitStore) -> None:
    holds, asks = (
        PermitClaim("name", "a", LONG, location=TaskLocation(WAITING, "mail", -LONG)),
        PermitClaim("name", "b", LONG),
    )
    [own] = store.acquire([holds])
    [waits] = store.acquire([asks])
    assert own.location is None
    assert waits.location == TaskLocation(WAITING, "mail")
    assert -LONG <= waits.location.age < 1 - LONG
    assert not (waits.purged or waits.revoked)
    store.record_purged(["other", "mail"])
    store.record_revoked(["a"])
    [gone] = store.acquire([asks])
    assert gone.purged
    assert gone.revoked
    runs = PermitClaim("name", "a", LONG, location=TaskLocation(RUNNING, "mail"))
    store.acquire([runs])
    store.renew([runs])
    [started] = store.acquire([asks])
    assert started.location == runs.location
    store.release([(holds, NO_MARK)])
    assert store.acquire([PermitClaim("name", "", LONG, permits=0)]) == [ClaimResult("", NO_MARK)]  # a read-only query
    store.acquire([PermitClaim("name", "c", LONG)])
    assert store.acquire([asks]) == [ClaimResult("c", NO_MARK)]


def test_side_queues_are_listed_and_forgotten(store: LimitStore) -> None:
    other = SideQueue("mail", "shop.mail", "key")
    assert store.side_queues(LONG) == []
    store.mark_side_queue(SIDE)
    store.mark_side_queue(other)
    store.mark_side_queue(SIDE)
    found = store.side_queues(LONG)
    assert found == [other, SIDE]
    assert store.side_queues(LONG, 1) == [SIDE]
    assert all(0 <= side.idle < LONG for side in found)
    [answer] = store.acquire([PermitClaim("name", "a", LONG, side=SIDE.entry)])
    store.mark_side_queue(SIDE)
    assert not store.forget(SIDE, answer.mark)  # it was marked again since
    [answer] = store.acquire([PermitClaim("name", "a", LONG, side=SIDE.entry)])
    assert store.forget(SIDE, answer.mark)
    assert store.side_queues(LONG) == [other]
    wait_until(lambda: store.side_queues(SHORT) == [], 5.0, "nothing was put aside lately")


def test_held_permit_keeps_side_queue_listed(store: LimitStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A task from that queue may still be running, and RabbitMQ deletes a queue with its unacked messages."""
    store.mark_side_queue(SIDE)
    holds = PermitClaim("name", "a", LONG, side=SIDE.entry)
    [answer] = store.acquire([holds])
    store.renew([holds])
    assert store.acquire([holds]) == [answer]
    monkeypatch.setattr(f"{type(store).__module__}.IN_USE_AFTER", 0.0)
    store.renew([PermitClaim("name", "nobody", LONG), holds])
    assert not store.forget(SIDE, answer.mark)


def test_starts_are_reserved_ahead_without_overlap(store: LimitStore) -> None:
    rate = 100.0
    began = time.monotonic()
    first = store.reserve_all([StartsClaim("name", rate, 10)])[0]
    assert (first.delay, first.count) == (0.0, 10)
    second = store.reserve_all([StartsClaim("name", rate, 1_000)])[0]
    elapsed = time.monotonic() - began
    assert 0.1 - elapsed <= second.delay <= 0.1
    assert rate * HORIZON - 10 <= second.count <= rate * (HORIZON + elapsed) - 9
    third = store.reserve_all([StartsClaim("name", rate, 1)])[0]
    assert third.count == 0 or time.monotonic() - began > 1 / rate
    assert store.reserve_all([StartsClaim("other", rate, 1)])[0].count == 1


def test_workers_that_disagree_on_a_rate_keep_to_the_higher_one(store: LimitStore) -> None:
    slow, fast = StartsClaim("name", 1 / 3_600, 1), StartsClaim("name", 1 / 60, 9)
    assert store.reserve_all([slow])[0].count == 1
    first, again = store.reserve_all([fast])[0], store.reserve_all([fast])[0]
    assert (first.count, again.count) == (0, 0), "the slow worker's start counts for the fast one too"
    assert 59 < again.delay < first.delay <= 60 + HORIZON + 0.001, "but only for one of its own intervals"


def test_a_raised_rate_gets_starts_without_waiting_for_the_old_interval(store: LimitStore) -> None:
    store.reserve_all([StartsClaim("name", 1 / 3_600, 1)])
    wait_until(lambda: store.reserve_all([StartsClaim("name", 10.0, 1)])[0].count)


def test_unreachable_store_raises_with_its_address(tmp_path: Path) -> None:
    away = make_driver(["redis://127.0.0.1:1/0"], ConnectionOptions()).limit_store(OPTIONS)
    assert away is not None
    with pytest.raises(LimitStoreError, match=r"127\.0\.0\.1:1"):
        away.acquire([PermitClaim("name", "a", LONG)])


def test_only_worker_creates_sqlite_file(tmp_path: Path) -> None:
    store = make_driver([f"sqlite:///{tmp_path}/broker.db"], ConnectionOptions()).limit_store(LimitStoreOptions())
    assert store is not None
    with pytest.raises(StateFolderError, match=r"limits: .*limits\.db does not exist, and only the worker creates it"):
        store.acquire([PermitClaim("name", "a", LONG)])


def test_burst_is_available_immediately_and_unused_starts_can_be_returned(store: LimitStore) -> None:
    def reserve(wanted: int) -> int:
        return store.reserve_all([StartsClaim("name", 1 / 3_600, wanted, burst=5)])[0].count

    assert [reserve(3), reserve(3), reserve(3)] == [3, 2, 0]
    reserve(-2)
    assert reserve(9) == 2
    reserve(-100)
    assert reserve(9) == 5


def test_breaker_state_is_updated_by_compare_and_swap(store: LimitStore) -> None:
    assert store.swap_breaker("a", "", "counting", LONG, is_open=False) == "counting"
    assert store.swap_breaker("a", "", "late", LONG, is_open=True) == "counting"
    assert (store.read_breakers(["b", "a"]), store.open_breakers()) == (["", "counting"], {})
    store.swap_breaker("a", "counting", "open", LONG, is_open=True)
    store.swap_breaker("b", "", "brief", SHORT, is_open=True)
    wait_until(lambda: store.open_breakers() == {"a": "open"} and store.read_breakers(["b"]) == [""])
    assert store.swap_breaker("a", "open", "", 0.0, is_open=False) == ""
    assert (store.read_breakers(["a"]), store.open_breakers()) == ([""], {})


def test_burst_is_updated_by_compare_and_swap(store: LimitStore) -> None:
    assert store.swap_bursts([BurstSwap("key", "", "one", LONG), BurstSwap("key", "", "two", LONG)]) == ["one", "one"]


def test_full_redis_serves_several_brokers(full_redis: RedisServer) -> None:
    url = full_redis.new_database()
    for broker in ("first", "second"):
        store = make_driver([url], ConnectionOptions()).limit_store(LimitStoreOptions(broker=partial(str, broker)))
        with closing(store):
            store.mark_side_queue(SIDE)
            assert store.side_queues(LONG) == [SIDE]


def test_store_is_available_again_only_once_it_accepts_writes(
    tmp_path: Path, redis_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limit_client, "RECOVERY_DELAY", 0.0)
    with RedisServer(tmp_path) as server, client(server.url()) as redis, ExitStack() as stack:
        store = make_driver([server.url()], ConnectionOptions()).limit_store(OPTIONS)
        calls = limit_client.LimitClient(store, lease_timeout=0.1)
        calls.start()
        stack.callback(calls.stop)
        redis.config_set("min-replicas-to-write", 1)
        for _ in range(20):
            calls.call(partial(store.side_queues, LONG))
            assert calls.acquire(PermitClaim("name", "a", LONG)).exception(10.0) is not None
        assert "available again" not in caplog.text
        redis.config_set("min-replicas-to-write", 0)
        wait_until(lambda: "available again" in caplog.text)
    assert (caplog.text.count("is unavailable"), caplog.text.count("available again")) == (1, 1)
