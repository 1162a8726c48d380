"""What a limits store promises, held against each of them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import driver_at
from greenworker.errors import LimitStoreError, StateFolderError
from greenworker.limits.store import (
    HORIZON,
    NEVER,
    RUNS,
    WAITS,
    Answer,
    Claim,
    LimitStore,
    LimitStoreOptions,
    SideQueue,
    Work,
)
from tests.support.polling import wait_until

LONG, SHORT = 60.0, 0.1  # seconds
SIDE = SideQueue("celery", "shop.add", "key")
OPTIONS = LimitStoreOptions(create=True)


@pytest.fixture(params=["redis", "sqlite"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LimitStore]:
    url = request.getfixturevalue("redis_url") if request.param == "redis" else f"sqlite:///{tmp_path}/broker.db"
    store = driver_at([url], ConnectionOptions()).limit_store(OPTIONS)
    assert store is not None
    yield store
    store.close()


def holders(store: LimitStore, *claims: Claim) -> list[str]:
    return [answer.holder for answer in store.take(claims)]


def test_a_name_has_so_many_places(store: LimitStore) -> None:
    first, second, third = (Claim("name", holder, LONG, places=2) for holder in "abc")
    assert holders(store, first, second, third) == ["a", "b", "a"]
    assert holders(store, first) == ["a"]  # who has one keeps it
    assert store.give([(first, NEVER), (first, NEVER)]) == [None, None]
    assert holders(store, third, first) == ["c", "b"]
    assert holders(store, Claim("other", "a", LONG)) == ["a"]


def test_of_many_at_once_one_gets_the_place(store: LimitStore) -> None:
    claims = [Claim("name", str(number), LONG) for number in range(200)]
    with ThreadPoolExecutor(8) as threads:
        answers = list(threads.map(lambda claim: store.take([claim])[0].holder, claims))
    assert len(set(answers)) == 1


def test_a_lease_ends_unless_it_is_renewed(store: LimitStore) -> None:
    kept, lost = Claim("kept", "a", LONG), Claim("lost", "a", SHORT)
    store.take([Claim("kept", "a", SHORT), lost])
    store.renew([kept])
    wait_until(lambda: holders(store, Claim("lost", "b", LONG)) == ["b"], 5.0, "the lease is over")
    assert holders(store, Claim("kept", "b", LONG)) == ["a"]
    assert store.renew([kept, lost]) == [True, False]  # too late: it is another's
    assert holders(store, Claim("lost", "c", LONG)) == ["b"]


@pytest.mark.parametrize("hours", [-1, 1])
def test_in_a_file_leases_are_true_to_their_length_when_the_clock_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hours: int
) -> None:
    store = driver_at([f"sqlite:///{tmp_path}/broker.db"], ConnectionOptions()).limit_store(OPTIONS)
    assert store is not None
    store.take([Claim("ends", "a", SHORT), Claim("lasts", "a", LONG)])
    real_time = time.time
    monkeypatch.setattr(time, "time", lambda: real_time() + hours * 3_600)
    wait_until(lambda: holders(store, Claim("ends", "b", LONG)) == ["b"], 5.0, "the lease is over")
    assert holders(store, Claim("lasts", "b", LONG)) == ["a"]
    store.close()


def test_in_a_file_leases_outlast_a_boot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The message of a unique task still waits then."""
    store = driver_at([f"sqlite:///{tmp_path}/broker.db"], ConnectionOptions()).limit_store(OPTIONS)
    assert store is not None
    store.take([Claim("ends", "a", LONG), Claim("lasts", "a", 10 * LONG)])
    store.close()
    real_time, real_monotonic = time.time, time.monotonic
    monkeypatch.setattr(time, "time", lambda: real_time() + 2 * LONG)
    monkeypatch.setattr(time, "monotonic", lambda: real_monotonic() - 1_000)
    monkeypatch.setattr("greenworker.broker.sqlite.limits.boot_id", lambda: "the next")
    assert holders(store, Claim("ends", "b", LONG), Claim("lasts", "b", LONG)) == ["b", "a"]
    store.close()


def test_a_place_that_the_store_has_lost_is_taken_again(store: LimitStore) -> None:
    """By as many as there are places for."""
    claims = [Claim("name", holder, LONG, places=2) for holder in "abc"]
    assert store.renew(claims) == [True, True, False]
    assert holders(store, claims[2]) == ["a"]


def test_who_renews_a_lost_place_finds_what_waits_for_it(store: LimitStore) -> None:
    """The list of side queues is lost, too, and messages may be there: else nobody would ever look for them."""
    holds, unheard = Claim("name", "a", LONG, side=SIDE.entry), Claim("name", "b", LONG, side=SIDE.entry)
    marks: list[str | None] = []
    for claim in (holds, unheard):
        store.renew([claim])
        assert store.side_queues(LONG) == [SIDE]
        marks += store.give([(holds, NEVER)])
    first, second = marks
    assert first != second != NEVER
    assert store.give([(holds, second)]) == [None]


def test_a_place_is_kept_while_messages_are_put_aside(store: LimitStore) -> None:
    holds = Claim("name", "a", LONG, side=SIDE.entry)
    assert store.take([holds]) == [Answer("a", NEVER)]
    [refused] = store.take([Claim("name", "b", LONG, side=SIDE.entry, puts_aside=True)])
    assert refused.holder == "a"
    assert refused.mark != NEVER
    assert store.give([(holds, NEVER)]) == [refused.mark]
    store.put_aside(SIDE)
    [newest] = store.give([(holds, refused.mark)])
    assert newest not in {None, refused.mark}
    assert holders(store, Claim("name", "b", LONG, side=SIDE.entry)) == ["a"]
    assert store.give([(holds, str(newest))]) == [None]
    assert store.take([holds]) == [Answer("a", str(newest))]


def test_who_finds_the_place_taken_learns_where_the_work_is(store: LimitStore) -> None:
    holds, asks = Claim("name", "a", LONG, work=Work(WAITS, "mail", -LONG)), Claim("name", "b", LONG)
    [own] = store.take([holds])
    [waits] = store.take([asks])
    assert own.work is None
    assert waits.work == Work(WAITS, "mail")
    assert -LONG <= waits.work.age < 1 - LONG
    assert not (waits.emptied or waits.revoked)
    store.emptied(["other", "mail"])
    store.revoked(["a"])
    [gone] = store.take([asks])
    assert gone.emptied
    assert gone.revoked
    runs = Claim("name", "a", LONG, work=Work(RUNS, "mail"))
    store.take([runs])
    store.renew([runs])
    [started] = store.take([asks])
    assert started.work == runs.work
    store.give([(holds, NEVER)])
    assert store.take([Claim("name", "", LONG, places=0)]) == [Answer("", NEVER)]  # it only looked
    store.take([Claim("name", "c", LONG)])
    assert store.take([asks]) == [Answer("c", NEVER)]


def test_the_list_of_side_queues(store: LimitStore) -> None:
    other = SideQueue("mail", "shop.mail", "key")
    assert store.side_queues(LONG) == []
    store.put_aside(SIDE)
    store.put_aside(other)
    store.put_aside(SIDE)
    found = store.side_queues(LONG)
    assert found == [other, SIDE]
    assert store.side_queues(LONG, 1) == [SIDE]
    assert all(0 <= side.idle < LONG for side in found)
    [answer] = store.take([Claim("name", "a", LONG, side=SIDE.entry)])
    store.put_aside(SIDE)
    assert not store.forget(SIDE, answer.mark)  # it has changed since
    [answer] = store.take([Claim("name", "a", LONG, side=SIDE.entry)])
    assert store.forget(SIDE, answer.mark)
    assert store.side_queues(LONG) == [other]
    wait_until(lambda: store.side_queues(SHORT) == [], 5.0, "nothing was put aside lately")


def test_a_place_that_is_held_keeps_its_side_queue_on_the_list(
    store: LimitStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task from that queue may run still, and RabbitMQ deletes a queue with its unacked messages."""
    store.put_aside(SIDE)
    holds = Claim("name", "a", LONG, side=SIDE.entry)
    [answer] = store.take([holds])
    store.renew([holds])
    assert store.take([holds]) == [answer]
    monkeypatch.setattr(f"{type(store).__module__}.IN_USE_AFTER", 0.0)
    store.renew([Claim("name", "nobody", LONG), holds])
    assert not store.forget(SIDE, answer.mark)


@pytest.mark.timing
def test_starts_are_given_ahead_and_once(store: LimitStore) -> None:
    rate = 100.0
    began = time.monotonic()
    first = store.starts("name", rate, 10)
    assert (first.delay, first.count) == (0.0, 10)
    second = store.starts("name", rate, 1_000)
    elapsed = time.monotonic() - began
    assert 0.1 - elapsed <= second.delay <= 0.1
    assert rate * HORIZON - 10 <= second.count <= rate * (HORIZON + elapsed) - 9
    third = store.starts("name", rate, 1)
    assert third.count == 0 or time.monotonic() - began > 1 / rate
    assert store.starts("other", rate, 1).count == 1


def test_a_store_that_is_away_says_so(tmp_path: Path) -> None:
    away = driver_at(["redis://127.0.0.1:1/0"], ConnectionOptions()).limit_store(OPTIONS)
    assert away is not None
    with pytest.raises(LimitStoreError, match=r"127\.0\.0\.1:1"):
        away.take([Claim("name", "a", LONG)])


def test_a_file_is_made_by_the_worker_alone(tmp_path: Path) -> None:
    store = driver_at([f"sqlite:///{tmp_path}/broker.db"], ConnectionOptions()).limit_store(LimitStoreOptions())
    assert store is not None
    with pytest.raises(StateFolderError, match=r"limits: .*limits\.db does not exist, and only the worker creates it"):
        store.take([Claim("name", "a", LONG)])
