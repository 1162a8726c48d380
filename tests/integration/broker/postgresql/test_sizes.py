"""Many side queues or a long history are read in few passes, and names of any length can be stored."""

from __future__ import annotations

import random
from contextlib import closing
from dataclasses import replace

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import make_driver
from greenworker.broker.history import Chunk
from greenworker.broker.limits.store import NO_MARK, BurstSwap, LimitStoreOptions, PermitClaim, SideQueue, StartsClaim
from greenworker.broker.publisher import PublisherOptions
from greenworker.broker.results.record import Part, make_record, part_record
from greenworker.broker.results.store import ResultsOptions
from greenworker.broker.task_stores import StartRecord
from greenworker.protocol.results import SUCCESS, ResultMeta
from tests.support.polling import wait_until
from tests.support.servers.postgres import query

BACKLOG, OWNED, PARKED = 30_000, 3_000, 3_000
SIDES = [f"mail.side.{number}" for number in range(1_000)]  # the even ones have a message, and the others are deleted
INSERT = "INSERT INTO messages (queue, owner, visible_at, ready_at, rank, is_text, head, body)"
FILL_MAIL = f"""
    {INSERT} SELECT 'mail', owner, visible_at, 0, 0, false, '{{}}', ''
    FROM (VALUES ({BACKLOG}, NULL, NULL), ({OWNED}, 1, NULL), ({PARKED}, NULL, 1e10)) AS s (count, owner, visible_at),
        generate_series(1, count)"""
FILL_SIDES = f"""
    INSERT INTO queues SELECT 'mail.side.' || generate_series(0, {len(SIDES) - 1}, 2);
    {INSERT} SELECT name, NULL, NULL, 0, 0, false, '{{}}', '' FROM queues"""
ANALYZE = "ANALYZE messages, queues"
STATISTICS = {
    "none": [FILL_MAIL, FILL_SIDES],
    "fresh": [FILL_MAIL, FILL_SIDES, ANALYZE],
    "of one queue": [FILL_MAIL, ANALYZE, FILL_SIDES],
    "of an emptied table": [FILL_MAIL, ANALYZE, "DELETE FROM messages", ANALYZE, FILL_MAIL, FILL_SIDES],
}


def driver_at(url):
    return make_driver([f"{url}&application_name=sizes"], ConnectionOptions())


def rows_read(url):
    """Count the messages and chunks that scans have read, also in indexes. A server process reports when it ends."""
    wait_until(lambda: not query(url, "SELECT 1 FROM pg_stat_activity WHERE application_name = 'sizes'"))
    # PostgreSQL 14 answers from a snapshot that can be half a second old. Later versions have none, and return NULL.
    [(ended,)] = query(url, "SELECT now()::text")
    wait_until(lambda: not query(url, f"SELECT 1 WHERE pg_stat_get_snapshot_timestamp() < '{ended}'"))
    total = "SELECT sum(pg_stat_get_tuples_returned(oid)) FROM pg_class WHERE relname ~ '^(messages|history)'"
    return query(url, f"{total} AND relnamespace = current_schema()::regnamespace")[0][0]


@pytest.mark.full
@pytest.mark.parametrize("statistics", STATISTICS)
def test_no_command_reads_the_table_for_each_side_queue(postgresql_url, statistics):
    driver = driver_at(postgresql_url)
    driver.count_queues([])
    query(postgresql_url, "ALTER TABLE messages SET (autovacuum_enabled = false)")
    for statement in STATISTICS[statistics]:
        query(postgresql_url, statement)
    purger, names = driver.purger(PublisherOptions()), ["mail", *SIDES]
    depths = [BACKLOG, *[1, None] * (len(SIDES) // 2)]
    calls = {
        "survey": (lambda: [each.depth for each in driver.count_queues(names).queues.values()], depths),
        "count": (lambda: purger.count(names), depths),
        "read parked": (lambda: list(purger.read_parked(SIDES[:100])), []),
        "purge a task": (lambda: sum(purger.purge_matching(side, lambda _: True) for side in SIDES[:100]), 50),
        "unpark": (lambda: sum(sum(purger.move(side, QueueSpec("mail"))) for side in SIDES[100:200]), 50),
        "purge": (lambda: sum(purger.purge(SIDES)), len(SIDES) // 2 - 100),
    }
    read = {}
    for name, (call, expected) in calls.items():
        before = rows_read(postgresql_url)
        with closing(purger):
            assert call() == expected
        read[name] = rows_read(postgresql_url) - before
    assert max(read.values()) < 5 * BACKLOG, read


@pytest.mark.full
def test_search_reads_a_history_without_statistics_once(postgresql_url):
    with closing(driver_at(postgresql_url).history_store(LimitStoreOptions())) as store:
        store.add("runs", Chunk(b"wanted", b"first", 600.0), 10**9, 1.0)
        query(postgresql_url, "ALTER TABLE history SET (autovacuum_enabled = false)")
        copies = "SELECT series, stored_at, expires_at, cost, '', data FROM history, generate_series(1, 50000)"
        query(postgresql_url, f"INSERT INTO history (series, stored_at, expires_at, cost, terms, data) {copies}")
        assert [data for _, data in store.read("runs", [b"wanted"], 0.0) if data] == [b"first"]
    assert rows_read(postgresql_url) < 100_000


def test_search_skips_a_chunk_that_has_got_the_id_of_a_match(postgresql_url):
    with closing(driver_at(postgresql_url).history_store(LimitStoreOptions())) as store:
        for data in b"replicated", b"lost", b"latest":
            store.add("runs", Chunk(b"wanted", data, 600.0), 10**9, 1.0)
        found = store.read("runs", [b"wanted"], 0.0)
        assert next(found)[1] == b"latest"
        query(postgresql_url, "DELETE FROM history WHERE id > 1; ALTER TABLE history ALTER id RESTART 2")  # a failover
        store.add("runs", Chunk(b"other", b"other", 600.0), 10**9, 1.0)
        assert [data for _, data in found if data] == [b"replicated"]


@pytest.fixture(params=[1_300, 1_400, 2_600, 3_000, "escaped"])
def name(request):
    """A name that the server cannot compress."""
    chance = random.Random(0)
    if request.param == "escaped":
        return "".join(chr(chance.randrange(0x10000, 0x10FFFF)) for _ in range(600)) + '"'
    return chance.randbytes(request.param // 2).hex()


@pytest.fixture
def limits(postgresql_url):
    with closing(driver_at(postgresql_url).limit_store(LimitStoreOptions(broker=lambda: "broker"))) as store:
        yield store


def test_long_task_id_holds_a_lock_beside_others(limits, name):
    claims = [PermitClaim(name, name, 60.0), PermitClaim("short", "other", 60.0)]
    assert [each.holder for each in limits.acquire(claims)] == [name, "other"]
    assert limits.renew(claims) == [True, True]
    limits.record_revoked([name, "other"])
    rivals = [replace(claim, holder=name + "2") for claim in claims]
    assert [(each.holder, each.revoked) for each in limits.acquire(rivals)] == [(name, True), ("other", True)]
    assert limits.release([(claim, NO_MARK) for claim in claims]) == [None, None]
    assert [each.holder for each in limits.acquire(rivals)] == [name + "2"] * 2


def test_only_long_holders_are_stored_as_digests_and_their_texts_expire(limits, postgresql_url):
    limits.acquire([PermitClaim("a", "a" * 1_300, 60.0), PermitClaim("b", "b" * 1_301, 60.0)])
    assert ("a" * 1_300,) in query(postgresql_url, "SELECT holder FROM permits")
    assert query(postgresql_url, "UPDATE states SET expires_at = 0 RETURNING state") == [("b" * 1_301,)]
    limits.acquire([PermitClaim("c", "c" * 1_301, 60.0)])
    assert query(postgresql_url, "SELECT state FROM states") == [("c" * 1_301,)]


def test_long_names_of_limits_and_side_queues(limits, name):
    sides = [SideQueue("mail", name, "key"), SideQueue("mail", "short", "key")]
    limits.mark_side_queue(*sides)
    assert set(limits.side_queues(60.0)) == set(sides)
    [refused] = limits.acquire([PermitClaim("key", "holder", 60.0, 0, sides[0].entry, will_defer=True)])
    assert limits.forget(sides[0], refused.mark)
    limits.record_purged([name, "short"])
    assert [each.count for each in limits.reserve_all([StartsClaim(name, 0.001, 1)] * 2)] == [1, 0]
    assert limits.swap_bursts([BurstSwap(name, "", new, 60.0) for new in "ab"]) == ["a", "a"]


def test_long_ids_of_results_chords_and_start_records(postgresql_url, name):
    driver, start = driver_at(postgresql_url), StartRecord(2, True, "process")
    results, parts = driver.result_store(ResultsOptions()), [Part(name, "short", 0), Part(name, name, 1)]
    try:
        results.groups.set_chord_size(name, 2)
        records = [make_record(ResultMeta(part.task_id, SUCCESS, part.index), "json") for part in parts]
        assert not results.write([*records, *(part_record(part, SUCCESS, b"part") for part in parts)])
        assert [results.get(part.task_id).result for part in parts] == [0, 1]
        assert parts[1].claimed and results.groups.claim(name, name)
        assert results.groups.chord_parts(name) == [b"part"] * 2
        results.groups.end_chord(name)
        results.forget(name)
        assert results.groups.has_ended(name) and results.get(name) is None
    finally:
        results.stop()
    with closing(driver.start_log()) as log:
        log.write(name, start)
        assert log.find(name) == start
        log.delete(name)
        assert log.find(name) is None
