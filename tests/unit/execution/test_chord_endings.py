"""Two workers may both get the last part of a chord. The slower one must leave the other's outcome alone."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.results import RedisResults
from greenworker.broker.results.groups import GroupStore
from greenworker.broker.results.record import encode_part
from greenworker.broker.results.store import ResultsOptions
from greenworker.broker.sqlite.results import SqliteResults
from greenworker.execution.chords import Chords
from greenworker.protocol.message import TaskMessage

BODY = {"task": "body", "options": {"task_id": "body"}}
PART = TaskMessage("part", "part", (), {}, group="g", group_index=0, chord=BODY)


class RecordedChords(Chords):
    """Records how chords end. ``meanwhile`` is called between claiming a chord and reading its parts."""

    def __init__(self, groups: GroupStore, meanwhile: Callable[[], object] = lambda: None) -> None:
        super().__init__(groups, None)
        self.meanwhile = meanwhile
        self.endings: list[Any] = []

    def _results(self, group: str) -> list[Any]:
        self.meanwhile()
        return super()._results(group)

    def _encode(self, task_id: str, state: str, result: Any) -> bytes:
        return encode_part(task_id, state, result, "json")

    def _decode(self, document: bytes) -> tuple[str, str, Any]:
        return tuple(json.loads(document)[1:])

    def _send(self, last: TaskMessage, results: list[Any]) -> None:
        self.endings.append(results)

    def _fail(self, last: TaskMessage, error: Exception) -> None:
        self.endings.append(str(error))

    def _state(self, task_id: str) -> str:
        return "PENDING"


@pytest.fixture(params=[pytest.param("redis", marks=pytest.mark.server), "sqlite"])
def groups(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[GroupStore]:
    options = ResultsOptions(create=True)
    store: RedisResults | SqliteResults = SqliteResults(tmp_path / "results.db", options)
    if request.param == "redis":
        store = RedisResults(request.getfixturevalue("redis_url"), ConnectionOptions(), options)
    store.start()
    store.groups.set_chord_size("g", 1)
    yield store.groups
    store.stop()


@pytest.mark.parametrize("state", ["SUCCESS", "FAILURE"])
def test_a_second_completion_has_no_effect(groups: GroupStore, state: str) -> None:
    fast = RecordedChords(groups)
    slow = RecordedChords(groups, lambda: fast.count_now(PART, state, 1))
    slow.count_now(PART, state, 1)
    assert len(fast.endings) == 1
    assert slow.endings == []


@pytest.mark.parametrize("groups", ["redis"], indirect=True)
def test_a_chord_whose_parts_were_evicted_still_fails(groups: GroupStore, redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as server:
        chords = RecordedChords(groups, lambda: server.delete("celery-taskset-meta-g.j"))
        chords.count_now(PART, "SUCCESS", 1)
    assert chords.endings == ["The results of its parts are gone from the result store"]
