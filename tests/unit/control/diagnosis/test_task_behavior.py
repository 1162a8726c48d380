"""How ``doctor`` says that a task behaves, and which isolation suits it."""

from types import SimpleNamespace

import pytest

from greenworker.control.checkup import seems_to_wait, typical_green_run
from greenworker.control.diagnosis.costs import CostSummary
from greenworker.control.diagnosis.tasks import summarize_tasks
from greenworker.control.diagnosis.workers import check_blocking
from greenworker.execution.isolation.children.channel import Usage
from greenworker.execution.isolation.children.measures import ChildMeasures
from greenworker.execution.isolation.children.process import ChildProcess
from greenworker.execution.run_times import RunTimes, TypicalRun
from tests.support.diagnosis import summary, with_facts

GREEN = {"isolation": "green", "runs": 9, "longest_block": 0.0, "typical_run": [0.1, 0.9, True]}
IN_CHILD = GREEN | {"isolation": "process", "in_children": True}
COMPUTING = {"typical_run": [3.0, 0.0, True]}


def in_children(runs, children=1):
    """Return the facts about runs in children. Each is its seconds of CPU time, of waiting, and without a core."""
    measures = ChildMeasures()
    pool = [ChildProcess.__new__(ChildProcess) for _ in range(children)]
    for child in pool:
        child.names, child.retired = set(), False
    for number, (cpu, waited, core) in enumerate(runs):
        child = pool[number % children]
        child.usage = Usage(cpu + waited + core, cpu, core)
        measures.after_run(SimpleNamespace(name="a", child=child), None)
    return IN_CHILD | {"runs": len(runs), "typical_run": measures.typical("a")}


def in_green_threads(runs, *, has_cpu_time=True):
    """Like ``in_children``. Each run computes in one piece, so that the watchdog sees it as a block."""
    blocks = RunTimes()
    for cpu, _, _ in runs:
        blocks.add(cpu, 0.0)
    parts = {"cpu": blocks.busy if has_cpu_time else None, "core": sum(core for _, _, core in runs)}
    costs = CostSummary(runs=len(runs), seconds=sum(map(sum, runs)), parts=parts)
    block = {"longest_block": blocks.longest, "has_long_block": blocks.longest >= 2, "blocks_at": "shop.py:7"}
    return GREEN | block | {"runs": len(runs), "typical_run": typical_green_run(costs, blocks)}


def blocking_advice(task):
    return "".join(each.fix for each in check_blocking(with_facts({"tasks": {"a": task}})))


@pytest.mark.parametrize(
    ("runs", "suits"),
    [
        pytest.param([(0.2, 2.0, 0.0)] * 12, "green", id="computes for a tenth"),
        pytest.param([(9.0, 0.2, 0.0)] + [(0.005, 0.2, 0.0)] * 11, "green", id="one slow warm-up"),
        pytest.param([(0.005, 0.2, 0.0)] * 6 + [(9.0, 0.2, 0.0)] * 1, "green", id="a late warm-up"),
        pytest.param([(0.02, 0.2, 3.0)] * 12, "green", id="waits for a core"),
        pytest.param([(0.002, 0.0, 0.0)] * 12, "green", id="short"),
        pytest.param([(0.3, 0.0, 3.0)] * 12, "process", id="computes and waits for a core"),
        pytest.param([(2.0, 60.0, 0.0)] * 12, "process", id="holds up all others for seconds"),
        pytest.param([(0.005, 0.2, 0.0), (0.005, 0.2, 0.0), (3.0, 0.2, 0.0)] * 4, "process", id="often computes"),
        pytest.param([(9.0, 0.2, 0.0)], "unknown", id="only a first run"),
    ],
)
def test_one_rule_holds_in_both_places(runs, suits):
    green = in_green_threads(runs)
    assert (summary(in_children(runs)).suits, summary(green).suits) == (suits, suits)
    assert ("isolation = process" in blocking_advice(green)) == (suits == "process")


def test_a_warm_up_is_not_said_to_limit_a_task_that_waits():
    assert summary(IN_CHILD, {"runs": 20, "seconds": 30, "cpu": 20}).limited_by is None
    assert "It computes" in summary(IN_CHILD | COMPUTING, {"runs": 20, "seconds": 30, "cpu": 20}).limited_by


@pytest.mark.parametrize(
    ("cpu", "waited", "core", "is_withheld"),
    [(0.047, 0.146, 0.114, True), (0.047, 0.146, 0.01, False), (0.2, 2.0, 1.0, False), (0.002, 0.05, 0.02, False)],
    ids=["large messages under load", "an idle machine", "computes a tenth under load", "little work"],
)
def test_waits_that_the_load_can_explain_are_not_judged(cpu, waited, core, is_withheld):
    costs = CostSummary(runs=1, seconds=cpu + waited + core, parts={"cpu": cpu, "core": core})
    assert seems_to_wait(TypicalRun(cpu, waited, True), costs) == is_withheld


def test_waits_that_the_load_can_explain_are_not_put_down_to_sleeping():
    costs = {"runs": 6, "seconds": 6.45, "cpu": 0.29, "calls": 0.0}
    assert "sleeping" in summary(IN_CHILD, costs).limited_by
    assert summary(IN_CHILD, costs | {"core": 0.69}).limited_by is None


def test_a_task_near_the_border_stays_where_it_is():
    runs = [(0.1, 0.1, 0.0)] * 12
    assert (summary(in_children(runs)).suits, summary(in_green_threads(runs)).suits) == ("process", "green")


def test_each_child_has_a_warm_up_of_its_own():
    runs = [(3.0, 0.2, 0.0)] * 8 + [(0.005, 0.2, 0.0)] * 8
    assert summary(in_children(runs[:8], children=8)).behavior == "too few runs"
    assert summary(in_children(runs, children=8), {"runs": 16, "seconds": 27}).per_core == 41


def test_without_its_cpu_time_only_blocks_speak_and_no_gain_is_promised():
    waits = summary(in_green_threads([(0.03, 1.0, 0.0)] * 12, has_cpu_time=False), {"runs": 12, "seconds": 12})
    assert (waits.behavior, waits.per_core) == ("mostly waits", None)
    assert summary(in_green_threads([(3.0, 1.0, 0.0)] * 12, has_cpu_time=False)).behavior == "blocks"


@pytest.mark.parametrize(
    ("runs", "advice"),
    [([(9.0, 0.2, 0.0)], "ask the doctor again"), ([(9.0, 0.2, 0.0), *[(0.0, 0.2, 0.0)] * 9], "usual")],
)
def test_a_single_long_block_is_still_reported(runs, advice):
    assert advice in blocking_advice(in_green_threads(runs))


@pytest.mark.parametrize(
    ("place", "advice"), [("shop.py:7", "isolation = process"), ("shop.py:7, importing litellm", "[worker] include")]
)
def test_the_advice_for_a_task_that_blocks_depends_on_whether_it_was_importing(place, advice):
    assert advice in blocking_advice(GREEN | COMPUTING | {"longest_block": 9.0, "blocks_at": place})


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (IN_CHILD, ("mostly waits", "green")),
        (IN_CHILD | {"has_own_isolation": True}, ("mostly waits", "process")),
        (IN_CHILD | COMPUTING, ("CPU-bound", "process")),
        (IN_CHILD | {"typical_run": [0.1, 0.9]}, ("mostly waits", "green")),  # as 0.12.0 reports it
        (IN_CHILD | {"typical_run": None}, ("not measured", "unknown")),
        (GREEN | COMPUTING, ("CPU-bound", "process")),
        (GREEN | COMPUTING | {"longest_block": 3.0}, ("blocks", "process")),
        (GREEN | COMPUTING | {"longest_block": None}, ("not measured", "unknown")),
        (GREEN | {"tally": {"sign": "reentrant call inside"}}, ("fails when green", "process")),
    ],
)
def test_the_worker_measures_and_the_doctor_names_it(task, expected):
    profile = summary(task)
    assert (profile.behavior, profile.suits) == expected


@pytest.mark.parametrize(
    ("in_worker", "child_runs", "expected"),
    [
        ({}, 1, ("mostly waits", "green")),
        ({}, 1000, ("CPU-bound", "process")),
        (COMPUTING | {"longest_block": 3.0}, 1000, ("blocks", "green")),
    ],
)
def test_most_runs_decide_unless_a_node_has_seen_harm(in_worker, child_runs, expected) -> None:
    green, child = GREEN | {"runs": 186} | in_worker, IN_CHILD | COMPUTING | {"runs": child_runs}
    (profile,) = summarize_tasks(with_facts({"tasks": {"a": green}}, {"tasks": {"a": child}}))
    assert (profile.behavior, profile.facts.isolation) == expected


@pytest.mark.parametrize(
    ("task", "per_core"),
    [(GREEN, 10), (IN_CHILD, 10), (IN_CHILD | COMPUTING, None), (IN_CHILD | {"has_own_isolation": True}, None)],
)
def test_a_gain_is_promised_only_for_a_task_that_suits_green_threads(task, per_core):
    assert summary(task, {"runs": 100, "seconds": 100.0}).per_core == per_core
