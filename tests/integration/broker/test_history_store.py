"""The stores of the history stay within their bounds, and the reader finds what is in them."""

from __future__ import annotations

import os
import sqlite3
import time
from contextlib import closing

import pytest

from greenworker.app.remote.stored_history import HistoryReader
from greenworker.broker.history import Chunk
from greenworker.broker.sqlite.driver import HISTORY_FILE
from greenworker.errors import RefusedError
from greenworker.protocol.history import FIELDS, LONG_PERIOD, PERIODS, RUNS, SHORT_PERIOD, Query, pack, term
from tests.conftest import new_broker_url
from tests.support.broker.history import SIZE, add, ids, store_at
from tests.support.polling import wait_until
from tests.support.servers.postgres import query
from tests.support.servers.redis_server import RedisServer, client


@pytest.fixture(params=["redis", "sqlite", "postgresql"])
def store(request, tmp_path):
    with store_at(new_broker_url(request.param, tmp_path, request)) as opened:
        yield opened


def test_filters(store):
    assert ids(store) == [] and store.oldest(RUNS) is None
    now = time.time()
    add(store, "a", keys=["customer=acme", "region=eu"], arguments="('Zoë \ud83d',)", at=now - 3)
    add(store, "b", keys=["customer=acme"], state="FAILURE", error='No "route"', parent="a", at=now - 1)
    add(store, "c", name="crm.sync", keys=["customer=acme2"], at=now - 2)
    assert ids(store) == ["b", "c", "a"] and ids(store, limit=1) == ["b"]
    assert ids(store, id="a") == ids(store, keys=["customer=acme", "region=eu"]) == ids(store, search="ZOË") == ["a"]
    assert ids(store, family="a") == ids(store, keys=["customer=acme"]) == ids(store, task="shop.*") == ["b", "a"]
    assert ids(store, state="FAILURE") == ids(store, search='no "R') == ["b"]
    assert ids(store, task="crm.sync") == ids(store, since=now - 2.5, until=now - 1.5) == ["c"]
    assert store.oldest(RUNS) == pytest.approx(now, abs=30)


@pytest.mark.full
def test_search_reads_past_one_page_and_only_the_chunks_with_its_terms(store):
    for number in range(2_100):
        add(store, f"task-{number}")
    assert ids(store, id="task-0") == ["task-0"]
    assert sum(data is not None for _, data in store.read(RUNS, [term("task-0")], 0.0)) == 1
    assert len(ids(store)) == 2_100
    reader = HistoryReader(store, timeout=-1.0)
    assert reader.search(Query(), 10) == [] and "only time to read" in reader.notes()[0]


def test_oldest_chunks_make_room_and_expired_ones_are_not_read(store):
    for number in range(100):
        add(store, str(number), size=SIZE, arguments=os.urandom(20_000).hex())
    kept = list(map(int, ids(store)))
    assert kept == list(range(99, 99 - len(kept), -1)) and 25 < len(kept) < 50
    add(store, "brief", lifetime=0.05)
    wait_until(lambda: not ids(store, id="brief"))
    assert len(ids(store)) == len(kept)


def add_empty_chunks(url, folder, count):
    """Store chunks that cost 500 bytes each, much faster than ``add`` would. The series must exist."""
    now = int(time.time()) + 1
    insert = f"""WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count})
        INSERT INTO {{}} (series, stored_at, expires_at, cost, terms, data)
        SELECT '{RUNS}', {now}, {now + 600}, 500, '', '' FROM numbers"""
    if url.startswith("postgresql"):
        query(url, insert.format("history"))
        query(url, f"UPDATE history_sizes SET count = count + {count}, cost = cost + {500 * count}")
    elif url.startswith("redis"):
        redis = client(url)
        [key] = redis.keys(f"*history:{RUNS}")
        redis.zadd(key, {f"500 {number} 1": now * 1_000_000 + number for number in range(count)})
        redis.incrby(key + b"_bytes", 500 * count)
    else:
        with closing(sqlite3.connect(next(folder.rglob(HISTORY_FILE)))) as database, database:
            database.execute(insert.format("chunks"))


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "sqlite", "postgresql"])
def test_only_the_size_limits_the_number_of_chunks(broker, tmp_path, request):
    url = new_broker_url(broker, tmp_path, request)
    with store_at(url) as store:
        add(store, "first", lifetime=600.0)
        add_empty_chunks(url, tmp_path, 100_000)
        add(store, "last")
        assert ids(store, id="first") == ["first"]


def test_redis_shrinks_to_a_lowered_size_in_steps(redis_url, tmp_path):
    with store_at(redis_url) as store:
        add(store, "first")
        add_empty_chunks(redis_url, tmp_path, 5_000)
        redis = client(redis_url)
        [key] = redis.keys(f"*history:{RUNS}")
        for thousands in 4, 3, 2, 2:
            add(store, "next", size=SIZE)
            assert redis.zcard(key) == pytest.approx(thousands * 1_000, abs=10)


def test_oldest_chunk_is_found_behind_pages_of_expired_ones(tmp_path, request):
    url = new_broker_url("sqlite", tmp_path, request)
    with store_at(url) as store:
        add(store, "first")
        add_empty_chunks(url, tmp_path, 3_000)
        with closing(sqlite3.connect(next(tmp_path.rglob(HISTORY_FILE)))) as database, database:
            database.execute("UPDATE chunks SET stored_at = 0, expires_at = 1")
        assert store.oldest(RUNS) is None
        add(store, "last")
        assert store.oldest(RUNS) == pytest.approx(time.time(), abs=30)


def test_damaged_and_newer_chunks_are_reported_and_skipped(store):
    add(store, "good")
    for data in b"\x02later", b"\x01damaged", pack(7), pack([["short"]]), pack([[None] * len(FIELDS)]):
        store.add(RUNS, Chunk(term("x"), data, 60.0), SIZE, 1.0)
        store.add(PERIODS, Chunk(term(str(SHORT_PERIOD)), data, 60.0), SIZE, 1.0)
    reader = HistoryReader(store)
    assert [entry["id"] for entry in reader.search(Query(), 10)] == ["good"]
    assert reader.trends(SHORT_PERIOD, "")["tasks"] == []
    assert reader.unreadable == 10 and "damaged" in reader.notes()[0]


def test_a_search_with_a_deadline_skips_what_was_stored_long_after_its_end(store):
    now = time.time()
    add(store, "a", at=now - 1)
    store.add(RUNS, Chunk(term("x"), b"damaged", 60.0), SIZE, 1.0)
    reader = HistoryReader(store, timeout=60.0)
    assert reader.search(Query(until=now - 3_600), 10) == [] and not reader.unreadable
    assert len(reader.search(Query(until=now - 1), 10)) == reader.unreadable == 1


def test_runs_belong_to_the_deploy_that_started_their_process(store):
    start = int(time.time()) // LONG_PERIOD * LONG_PERIOD - LONG_PERIOD

    def add_process(node, second, queries, **more):
        tasks = {
            "steady": {"runs": 1, "seconds": 100.0},
            "order": {"runs": 1, "seconds": queries, "database": queries, "queries": queries},
        }
        value = {"process": str(second), "node": node, "started_at": start + second, "start": start, "tasks": tasks}
        store.add(PERIODS, Chunk(term(str(LONG_PERIOD)), pack(value | more), 60.0), SIZE, 1.0)

    def compared(since):
        trends = HistoryReader(store).trends(LONG_PERIOD, "", since)
        assert trends["deploys"] == [start, start + 300, start + 330]
        first = trends["changes"][0]
        return [(first[side]["runs"], first[side]["queries"]) for side in ("before", "after")]

    add_process("a", 0, 3)
    add_process("b", 1, 3)
    add_process("c", 300, 21)
    add_process("b", 310, 3, is_replacement=True)
    add_process("b", 320, 21)
    add_process("c", 330, 4)
    assert compared(start + 300) == [(3, 9), (2, 42)]
    assert compared(None) == [(2, 42), (1, 4)]


def test_minutes_stand_in_for_a_long_period_that_is_not_stored(store):
    earlier = int(time.time()) // LONG_PERIOD * LONG_PERIOD - 2 * LONG_PERIOD

    def add_period(process, length, start, runs):
        tasks = {"mail": {"runs": runs, "run:70": runs}, "other": {"runs": 100}}
        value = {"process": process, "node": process, "started_at": earlier + 1, "start": start, "tasks": tasks}
        store.add(PERIODS, Chunk(term(str(length)), pack(value), 60.0), SIZE, 1.0)

    for process in "complete", "crashed":
        add_period(process, SHORT_PERIOD, earlier, 1)
        add_period(process, SHORT_PERIOD, earlier + SHORT_PERIOD, 2)
    add_period("complete", LONG_PERIOD, earlier, 3)
    add_period("crashed", SHORT_PERIOD, earlier, 1)  # a retried write
    day = HistoryReader(store).trends(LONG_PERIOD, "mail")
    assert [point["runs"] for point in day["points"][:2]] == [6, 0]
    assert [start["node"] for start in day["starts"]] == ["complete", "crashed"]
    hours = HistoryReader(store).trends(SHORT_PERIOD, "")
    assert [point["runs"] for point in hours["points"][:3]] == [202, 204, 0]


@pytest.mark.full
def test_history_takes_a_twentieth_of_redis_and_nothing_of_a_full_one(redis_url, tmp_path):
    with RedisServer(tmp_path, options={"maxmemory": "20000000"}) as server, store_at(server.url()) as store:
        redis = client(server.url())
        for number in range(1_500):
            add(store, str(number), arguments=os.urandom(500).hex())
        assert 500_000 < sum(redis.memory_usage(key, samples=0) for key in redis.scan_iter()) < 1_000_000
        assert all(redis.ttl(key) > 0 for key in redis.scan_iter())
        for number in range(15):
            redis.set(f"theirs{number}", b"x" * 1_000_000)
        with pytest.raises(RefusedError, match="maxmemory"):
            add(store, "one more")


def test_brokers_that_share_a_redis_have_separate_histories(redis_url):
    with store_at(redis_url, lambda: "one") as one, store_at(redis_url, lambda: "two") as two:
        add(one, "a")
        add(two, "b")
        assert (ids(one), ids(two)) == (["a"], ["b"])
