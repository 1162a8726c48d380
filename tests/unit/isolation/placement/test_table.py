"""Verdicts across restarts, deploys, upgrades and processes."""

import json
import logging
import time
from itertools import permutations

import pytest
from greenworker.isolation.placement import footprints
from greenworker.isolation.placement.candidates import Candidates
from greenworker.isolation.placement.decisions import Setup
from greenworker.isolation.placement.footprints import RunningCode
from greenworker.isolation.placement.refreshes import Refresh
from greenworker.isolation.placement.table import Project, VerdictTable
from greenworker.isolation.placement.verdict_file import VerdictFile, from_rows, to_rows
from greenworker.isolation.placement.verdict_history import merge
from greenworker.isolation.placement.verdicts import FAILING_POOL, OWN_CONNECTIONS, Cause, Verdict

from greenworker.sharing.hazards import CHANGED, NO_LINE, Hazard, Hazards
from greenworker.sharing.source import FunctionSource, ProjectCode, _read_lines

HAZARD = Hazard("a", CHANGED, "shop.client.key", False, False, *NO_LINE)
OLD_ROW = {"moved": True, "runs": 1, "blocked": 0.2, "waited": 0, "seconds": 0.2, "load": 1}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start a worker. Its project has a module for each task name and two others; ``edits`` gives some a new text."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(footprints, "STARTED_AT", time.time() + 1_000)

    def start(first=Cause.NEW, edits=(), *, is_prefork=True, machine=".", **options):
        texts = dict.fromkeys(("shop_a", "shop_b", "shop_helper", "shop_views"), "") | dict(edits)
        for module, text in texts.items():
            (tmp_path / f"{module}.py").write_text(text)
        code = RunningCode(ProjectCode(()), str(texts))
        code.renew(texts)  # it reads them now, before the next deploy
        file = VerdictFile(tmp_path / machine, "key")
        verdicts = dict.fromkeys("ab", Verdict(first))
        table = VerdictTable(verdicts, Setup(is_prefork), Project(code, **options), file, Hazards())
        table.load()
        return table

    return start


def learn(table, cause, name="a", entered=(), **more):
    code = table.project.code
    table.profiles[name].add_start(0.0, 0)
    table.profiles[name].examination.footprint = code.renew(dict.fromkeys([f"shop_{name}", *entered]))
    table.propose(table.profiles[name], cause, version=code.version, **more)
    table.sync()


def causes(table):
    return [each.verdict.cause for each in table.profiles.values()]


def test_a_name_near_the_threshold_for_computing_is_logged_once(start, caplog):
    table = start()
    with caplog.at_level(logging.INFO):
        for cause in [Cause.COMPUTES, Cause.NEW] * 3:
            learn(table, cause)
    assert caplog.messages == ["Task a stays in child processes: its runs compute too much to gain from green threads"]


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


@pytest.mark.parametrize(
    ("module", "options", "expected"),
    [
        ("shop_views", {}, [Cause.WAS_GREEN, Cause.WAS_GREEN]),
        ("shop_a", {}, [Cause.CHANGED, Cause.WAS_GREEN]),
        ("shop_helper", {}, [Cause.WAS_GREEN, Cause.CHANGED]),
        ("shop_a", {"first": Cause.BEGINS_GREEN}, [Cause.BEGINS_GREEN, Cause.WAS_GREEN]),
        ("shop_a", {"first": Cause.BEGINS_GREEN, "is_prefork": False}, [Cause.WAS_GREEN, Cause.WAS_GREEN]),
    ],
)
def test_verdict_belongs_to_the_code_that_its_runs_have_entered(start, module, options, expected):
    learn(start(), Cause.EXAMINED)
    learn(start(), Cause.EXAMINED, "b", ["shop_helper"])
    assert causes(start(edits={module: "new"}, **options)) == expected
    assert causes(start()) == [Cause.EXAMINED] * 2, "after a rollback"


def test_module_that_only_one_examination_has_entered_still_counts(start):
    learn(start(), Cause.EXAMINED, entered=["shop_helper"])
    learn(start(edits={"shop_a": "2"}), Cause.EXAMINED)
    assert causes(start(edits={"shop_a": "2"}))[0] is Cause.EXAMINED
    assert causes(start(edits={"shop_a": "2", "shop_helper": "2"}))[0] is Cause.CHANGED


@pytest.mark.parametrize("first", [Cause.NEW, Cause.BEGINS_GREEN])
@pytest.mark.parametrize("module", ["shop_a", "shop_helper", "shop_views"])
def test_no_edit_turns_a_barred_name_green(start, first, module):
    table = start()
    learn(table, Cause.EXAMINED)
    learn(table, Cause.SHARES, entered=["shop_helper"], hazard=HAZARD)
    assert causes(start(first))[0] is Cause.SHARES
    for _ in range(2):
        table = start(first, {module: "new"})
        table.sync()
        assert causes(table)[0] is Cause.REOPENED
    learn(table, Cause.EXAMINED)
    assert causes(start(first, {module: "new"}))[0] is Cause.EXAMINED
    assert causes(start(first))[0] is Cause.SHARES


def test_module_that_the_worker_cannot_find_is_stored_with_the_checksum_from_its_child(start):
    for _ in range(2):
        table = start()
        profile = table.profiles["a"]
        profile.examination.footprint = {"shop_elsewhere": "0e77d2c4"}
        table.propose(profile, Cause.EXAMINED, version=table.project.code.version)
        table.sync()
        assert causes(start())[0] is Cause.CHANGED


def test_edit_of_a_library_that_only_a_run_imports_ends_a_bar(start, tmp_path):
    (tmp_path / "shop_library.py").write_text("unsafe")
    learn(start(), Cause.SHARES, entered=["shop_library"], hazard=HAZARD)
    assert causes(start())[0] is Cause.SHARES
    (tmp_path / "shop_library.py").write_text("cured")
    assert causes(start())[0] is Cause.REOPENED


def test_verdict_belongs_to_the_globals_that_the_settings_have_chosen(start):
    learn(start(globals_versions={"a": "1"}), Cause.EXAMINED)
    learn(start(), Cause.EXAMINED, "b")  # as by 0.10.0
    assert causes(start(globals_versions={"a": "1", "b": "1"})) == [Cause.EXAMINED] * 2
    assert causes(start(globals_versions={"a": "2", "b": "2"})) == [Cause.CHANGED, Cause.EXAMINED]


@pytest.mark.parametrize(
    ("was_visible", "is_visible", "helper", "cause"),
    [
        (True, True, "pass", Cause.SHARES),
        (True, False, "pass", Cause.REOPENED),
        (False, False, "pass", Cause.SHARES),
        (False, False, "return", Cause.REOPENED),
    ],
    ids=["still called", "no longer called", "called through a registry", "edited"],
)
def test_bar_outlasts_an_edit_of_the_task_while_it_may_reach_the_finding(start, was_visible, is_visible, helper, cause):
    source = "def send(): pass"
    hazard = HAZARD._replace(module="shop_helper", function="send", checksum=FunctionSource(1, source).checksum)
    table = start(edits={"shop_helper": source}, version_of=lambda task: "1", can_reach=lambda *_: was_visible)
    learn(table, Cause.EXAMINED)
    learn(table, Cause.SHARES, hazard=hazard)
    edits = {"shop_a": "new", "shop_helper": f"def send(): {helper}"}
    _read_lines.cache_clear()
    assert causes(start(edits=edits, version_of=lambda task: "2", can_reach=lambda *_: is_visible))[0] is cause


def test_bar_for_own_connections_ends_with_a_limit_or_with_new_code(start):
    learn(start(), Cause.NEEDS_PROCESS, detail=OWN_CONNECTIONS)
    assert causes(start())[0] is Cause.NEEDS_PROCESS
    assert causes(start(may_grow=lambda task: False))[0] is Cause.NEW
    assert causes(start(Cause.BEGINS_GREEN))[0] is Cause.BEGINS_GREEN
    assert causes(start(edits={"shop_views": "new"}))[0] is Cause.REOPENED


def test_bar_for_a_pool_that_does_not_wait_outlasts_a_limit(start):
    learn(start(), Cause.NEEDS_PROCESS, detail=FAILING_POOL)
    assert causes(start(may_grow=lambda task: False))[0] is Cause.NEEDS_PROCESS
    assert causes(start(Cause.BEGINS_GREEN))[0] is Cause.BEGINS_GREEN
    assert causes(start(edits={"shop_views": "new"}))[0] is Cause.REOPENED


def test_reason_says_that_the_examined_runs_were_before_this_start(start):
    learn(start(), Cause.EXAMINED, detail="5 runs")
    table = start()
    candidates = Candidates(table, 2, lambda hazard: None)
    profile = table.profiles["a"]
    assert candidates.reason(profile).endswith("worker started, and the new examination has only seen 0 of 5 runs")
    profile.examination.passed = 5
    assert candidates.reason(profile) == "no shared state was found in 5 runs"


def test_saved_bar_says_which_edit_ends_it(start, caplog):
    source = "def send(): pass"
    hazard = HAZARD._replace(module="shop_helper", function="send", checksum=FunctionSource(1, source).checksum)
    learn(start(edits={"shop_helper": source}), Cause.SHARES, hazard=hazard)
    table = start(edits={"shop_helper": source})
    with caplog.at_level(logging.INFO):
        table.announce()
    assert "edit send() too" in caplog.text
    assert "edit send() too" in Candidates(table, 2, lambda hazard: None).reason(table.profiles["a"])


def test_old_and_new_code_keep_their_own_verdicts_in_any_order(start):
    versions = [{}, {"shop_a": "unsafe"}, {"shop_a": "cured"}]
    tables = [start(edits=edits, machine=f"pod{number}") for number, edits in enumerate(versions)]
    learn(tables[0], Cause.EXAMINED)
    learn(tables[1], Cause.SHARES, hazard=HAZARD)
    learn(tables[2], Cause.EXAMINED)
    for teller, listener in [*permutations(tables, 2)] * 2:
        listener.adopt_stored(json.loads(json.dumps(teller.rows())))
    expected = [Cause.EXAMINED, Cause.SHARES, Cause.EXAMINED]
    assert [causes(each)[0] for each in tables] == expected
    assert tables[0].rows() == tables[1].rows() == tables[2].rows()
    for edits, cause in zip(versions, expected, strict=True):
        table = start(edits=edits, machine="new")
        table.adopt_stored(tables[0].rows())
        assert causes(table)[0] is cause


def test_each_barred_version_of_a_helper_keeps_its_bar():
    bars = [Verdict(Cause.SHARES, since=each, version="1", hazard=HAZARD._replace(checksum=each)) for each in (2, 1)]
    assert merge(bars * 2) == bars


def test_history_is_bounded(start):
    for number in range(10):
        learn(start(edits={"shop_a": f"{number}"}), Cause.EXAMINED)
        learn(start(edits={"shop_a": f"unsafe {number}"}), Cause.SHARES, hazard=HAZARD)
    assert len(from_rows(start().rows())["a"]) == 6


def test_verdict_without_a_footprint_lasts_across_one_upgrade(start, tmp_path):
    row = {"cause": "examined", "detail": "5 runs", "version": "0.9", "hazard": None}
    row |= {"since": 1, "returns": 0, "cpu": 0, "waited": 0}
    (tmp_path / "verdicts-key.json").write_text(json.dumps({"a": row, "b": row}))
    for _ in range(2):
        table = start()
        table.sync()
        assert causes(table) == [Cause.WAS_GREEN] * 2
    learn(table, Cause.EXAMINED, "b")
    table = start(edits={"shop_views": "new"})
    table.adopt_stored({"a": row})  # from a worker that has not been upgraded yet
    assert causes(table) == [Cause.CHANGED, Cause.WAS_GREEN]


def test_verdict_of_a_worker_that_does_not_examine_makes_no_name_green(start):
    table = start(is_prefork=False)
    table.propose(table.profiles["a"], Cause.MAY_GAIN)
    table.sync()
    assert causes(start(is_prefork=False))[0] is Cause.MAY_GAIN
    assert causes(start())[0] is Cause.NEW


@pytest.mark.parametrize("project", [{"is_cleared": bool}, {"is_prefork": False}], ids=["cleared", "not prefork"])
def test_saved_finding_that_does_not_count_bars_nothing(start, project):
    learn(start(), Cause.SHARES, hazard=HAZARD)
    assert start(Cause.BEGINS_GREEN, **project).profiles["a"].is_green


def test_no_name_goes_green_if_the_worker_would_have_to_load_a_model(start):
    other = start(machine="other")
    learn(other, Cause.EXAMINED)
    table = start()
    table.setup = table.setup._replace(init_holds="120 MiB")
    table.adopt_stored(other.rows())
    learn(table, Cause.EXAMINED, "b")
    assert causes(table) == [Cause.NEW] * 2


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
        ({"pinned": "shared state", "pinned_at": 1}, Cause.REOPENED),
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


@pytest.mark.parametrize("name", ["isolation", "verdicts"])
def test_deeply_nested_file_is_ignored_with_one_line(start, tmp_path, name, caplog):
    (tmp_path / f"{name}-key.json").write_text("[" * 100_000)
    with caplog.at_level(logging.INFO, "greenworker"):
        table = start()
        table.sync()
    assert causes(table) == [Cause.NEW] * 2
    assert caplog.text.count(f"Ignoring {tmp_path / name}-key.json") == 1


@pytest.mark.parametrize(
    "damage",
    [
        {"cause": "later"},
        {"cause": "setting"},
        {"since": "now"},
        {"cpu": float("nan")},
        {"hazard": [0] * 11},
        {"footprint": 1},
    ],
)
def test_damaged_row_costs_no_other(damage):
    rows = to_rows({name: [Verdict(Cause.EXAMINED)] for name in "ab"})
    rows["a"] |= damage
    assert list(from_rows(rows)) == ["b"]
