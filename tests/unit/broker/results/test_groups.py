"""Groups and chord parts in each result store."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.redis.results import RedisResults
from greenworker.broker.results.groups import GroupStore
from greenworker.broker.results.record import Part, encode_part, part_record
from greenworker.broker.results.store import ResultsOptions, ResultStore
from greenworker.broker.sqlite.results import SqliteResults

OPTIONS = ResultsOptions(create=True)


@pytest.fixture(params=[pytest.param("redis", marks=pytest.mark.server), "sqlite", "postgresql"])
def groups(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[GroupStore]:
    store: ResultStore = SqliteResults(tmp_path / "results.db", OPTIONS)
    if request.param == "redis":
        store = RedisResults(request.getfixturevalue("redis_url"), ConnectionOptions(), OPTIONS)
    elif request.param == "postgresql":
        store = make_driver([request.getfixturevalue("postgresql_url")], ConnectionOptions()).result_store(OPTIONS)
    store.start()
    yield store.groups
    store.stop()


def document(task_id: str, value: object = 0) -> bytes:
    return encode_part(task_id, "SUCCESS", value, "json")


def count(groups: GroupStore, task_id: str, index: int | None, value: object = 0) -> Part:
    part = Part("g", task_id, index)
    assert not groups.count([part_record(part, "SUCCESS", document(task_id, value))])
    return part


def test_group_is_saved_restored_and_deleted(groups: GroupStore) -> None:
    tree = [["g", None], [[["a", None], None]]]
    groups.save_group("g", tree)
    assert groups.restore_group("g") == tree
    groups.delete_group("g")
    assert groups.restore_group("g") is None


def test_chord_parts_keep_first_result_and_are_ordered_by_index(groups: GroupStore) -> None:
    assert not count(groups, "b1", 1, "first").sized
    groups.set_chord_size("g", 4)
    parts = [count(groups, "b1", 1, "second"), count(groups, "added", None), count(groups, "b", 1)]
    assert [(part.sized, part.claimed) for part in parts] == [(True, False)] * 3
    assert groups.chord_progress("g") == (3, 4)
    assert count(groups, "a", 0).claimed
    first, *middle, last = groups.chord_parts("g")
    assert (first, set(middle), last) == (document("a"), {document("b1", "first"), document("b")}, document("added"))


def test_only_last_part_can_reclaim_chord_until_it_ends(groups: GroupStore) -> None:
    groups.set_chord_size("g", 2)
    assert [count(groups, name, "ab".index(name)).claimed for name in "abab"] == [False, True, False, True]
    groups.end_chord("g")
    late = count(groups, "b", 1)
    assert (late.claimed, late.sized, groups.chord_progress("g")) == (False, True, (0, None))
    groups.set_chord_size("g", 1)
    assert count(groups, "a", 0).claimed


def test_sqlite_keeps_its_schema_version_and_deletes_expired_chords(tmp_path: Path) -> None:
    store = SqliteResults(tmp_path / "results.db", OPTIONS)
    store.start()
    count(store.groups, "a", 0)
    with closing(sqlite3.connect(tmp_path / "results.db", isolation_level=None)) as other:
        assert other.execute("PRAGMA user_version").fetchone() == (1,)
        other.execute("UPDATE groups SET expires_at = 0")
    store.maintain()
    assert (store.groups.chord_parts("g"), store.groups.chord_progress("g")) == ([], (0, None))
    store.stop()
