"""Verdicts across restarts, deploys, upgrades and processes."""

import json
import time

import pytest

from greenworker.isolation.placement.refreshes import Refresh
from greenworker.isolation.placement.table import Project, VerdictTable
from greenworker.isolation.placement.verdict_file import VerdictFile, from_rows, to_rows
from greenworker.isolation.placement.verdicts import Cause, Verdict
from greenworker.sharing.hazards import CHANGED, NO_LINE, Hazard, Hazards

HAZARD = Hazard("a", CHANGED, "shop.client.key", False, False, *NO_LINE)
OLD_ROW = {"moved": True, "runs": 1, "blocked": 0.2, "waited": 0, "seconds": 0.2, "load": 1}


@pytest.fixture
def start(tmp_path):
    def start(first=Cause.NEW, **options):
        project = Project(**{"is_prefork": True, "version": "1", **options})
        table = VerdictTable(dict.fromkeys("ab", Verdict(first)), project, VerdictFile(tmp_path, "key"), Hazards())
        table.load()
        return table

    return start


def learn(table, cause, name="a", **more):
    table.propose(table.profiles[name], cause, version="1", **more)
    table.sync()


def causes(table):
    return [verdict.cause for verdict in table.verdicts().values()]


def test_processes_share_what_they_learn_and_a_bar_wins(start):
    first, second = start(), start()
    learn(first, Cause.FORK)
    learn(second, Cause.EXAMINED)
    learn(second, Cause.EXAMINED, "b")
    first.sync()
    assert causes(first) == causes(second) == causes(start()) == [Cause.FORK, Cause.EXAMINED]


def test_setting_overrules_a_saved_verdict(start):
    learn(start(), Cause.EXAMINED)
    assert causes(start(Cause.SETTING)) == [Cause.SETTING] * 2


def test_deploy_keeps_a_green_name_and_reopens_a_finding_without_a_line(start):
    learn(start(), Cause.SHARES, hazard=HAZARD)
    learn(start(), Cause.EXAMINED, "b")
    assert causes(start(Cause.BEGINS_GREEN)) == [Cause.SHARES, Cause.EXAMINED]
    assert causes(start(Cause.BEGINS_GREEN, version="2")) == [Cause.NEW, Cause.WAS_GREEN]


@pytest.mark.parametrize("project", [{"is_cleared": bool}, {"is_prefork": False}], ids=["cleared", "not prefork"])
def test_saved_finding_that_does_not_count_bars_nothing(start, project):
    learn(start(), Cause.SHARES, hazard=HAZARD)
    assert start(Cause.BEGINS_GREEN, **project).profiles["a"].is_green


def test_name_goes_green_only_once_the_worker_is_prepared_and_if_it_is_not_barred_meanwhile(start):
    table, calls = start(), []
    table.prepare_worker = calls.append
    learn(table, Cause.EXAMINED)
    learn(table, Cause.EXAMINED, "b")
    learn(table, Cause.FORK)
    assert causes(table) == [Cause.FORK, Cause.NEW]
    for call in calls:
        call()
    assert causes(table) == [Cause.FORK, Cause.EXAMINED]


def test_reader_of_a_global_follows_the_task_that_refreshes_it(start):
    refreshes = [Refresh("a", "b", "shop.rates")]
    assert causes(start(refreshes=refreshes)) == [Cause.REFRESHED_GLOBAL] * 2
    learn(start(), Cause.EXAMINED)
    table = start(refreshes=refreshes)
    assert table.profiles["b"].is_green
    learn(table, Cause.BLOCKS)
    assert causes(table) == [Cause.REFRESHED_GLOBAL] * 2


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"moved": False}, Cause.WAS_GREEN),
        ({"moved": False, "gevent_seen_at": time.time()}, Cause.USES_GEVENT),
        ({}, Cause.BLOCKS),
        ({"pinned": "wait"}, Cause.WAITS_IN_C),
        ({"pinned": "fork"}, Cause.FORK),
        ({"pinned": "leak"}, Cause.LEAKS),
        ({"pinned": "failures"}, Cause.FAILS),
        ({"pinned": "failures", "evidence": 'a run has failed with "reentrant call inside"'}, Cause.SHARING_ERROR),
        ({"pinned": "shared state", "evidence": "an asyncio loop"}, Cause.SHARES),
        ({"pinned": "shared state", "pinned_at": 1}, Cause.NEW),
    ],
    ids=lambda value: value.value if isinstance(value, Cause) else "",
)
def test_file_of_earlier_releases_is_read_and_left_alone(start, tmp_path, row, cause):
    path, text = tmp_path / "isolation-key.json", json.dumps({"a": {**OLD_ROW, "pinned_at": time.time(), **row}})
    path.write_text(text)
    start().sync()
    assert causes(start()) == [cause, Cause.NEW]
    assert path.read_text() == text


@pytest.mark.parametrize("name", ["isolation", "verdicts"])
@pytest.mark.parametrize("text", ["", "[]", '{"a": 1}', '{"a": {"moved": "yes"}}', "\xff"])
def test_damaged_file_is_ignored(start, tmp_path, name, text):
    (tmp_path / f"{name}-key.json").write_bytes(text.encode("latin-1"))
    learn(start(), Cause.FORK, "b")
    assert causes(start()) == [Cause.NEW, Cause.FORK]


@pytest.mark.parametrize(
    "damage", [{"cause": "later"}, {"cause": "setting"}, {"since": "now"}, {"cpu": float("nan")}, {"hazard": [0] * 11}]
)
def test_damaged_row_costs_no_other(damage):
    rows = to_rows(dict.fromkeys("ab", Verdict(Cause.EXAMINED)))
    rows["a"] |= damage
    assert list(from_rows(rows)) == ["b"]
