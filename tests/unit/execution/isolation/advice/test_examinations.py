"""What a task name's runs in children show, and which of them are examined. No child is started."""

import time
from types import SimpleNamespace

import pytest

from greenworker.execution.isolation.advice.examinations import (
    EXAMINER_TIMEOUT,
    FIRST_PAUSE,
    FIRST_RUNS,
    MAX_ATTEMPTS,
    PAUSE_FACTOR,
    ChildRuns,
    Examination,
    Examinations,
)
from greenworker.execution.isolation.children.channel import Examined, Usage
from greenworker.execution.isolation.children.process import ChildProcess
from greenworker.execution.outcome import Failed, Succeeded
from greenworker.watch.shared_state.hazards import EXAMINED_RUNS

WAITS, COMPUTES = Usage(0.2, 0.01), Usage(0.2, 0.2)
SUCCESS, FAILURE = Succeeded(None), Failed(KeyError(), "")


class Child(ChildProcess):
    def __init__(self):
        self.crashed = self.retired = self.has_job = self.examines = False
        self.names, self.obstacles = set(), set()


@pytest.fixture
def examinations():
    return Examinations(2, pytest.fail, can_examine=True)


def run(examinations, child, usage=WAITS, outcome=SUCCESS, hazards=()):
    """Run the task ``a``, and return whether that was examined."""
    examinations.assign("a", child)
    child.usage = usage
    child.examined = Examined(True, list(hazards)) if child.examines else None
    examinations.after_run(SimpleNamespace(name="a", child=child, run=None, stopping=None), outcome)
    return child.examines


@pytest.mark.parametrize(
    ("usage", "computes"),
    [
        (WAITS, False),
        (Usage(0.001, 0.001), False),
        (Usage(0.1, 0.06), True),
        (Usage(0.1, 0.07, 0.06), False),
        (Usage(1.0, 0.95, 0.85), True),
        (Usage(30.0, 20.0, 19.7), False),
    ],
)
def test_neither_slow_first_runs_nor_waiting_for_a_core_count_as_computing(usage, computes):
    runs = ChildRuns()
    for _ in range(2):
        runs.add(usage, is_warm=True)
    for _ in range(20):
        runs.add(Usage(3.0, 3.0), is_warm=False)
    assert runs.computes(0.5) is computes


@pytest.mark.parametrize(("seconds", "computes"), [(0.2, None), (3.0, True)])
def test_one_brief_run_does_not_show_that_a_task_computes(seconds, computes):
    runs = ChildRuns()
    runs.add(Usage(seconds, seconds), is_warm=False)
    assert runs.computes(0.5) is computes


@pytest.mark.parametrize("runs", ["?++++", "?+-+-++", "?+++?+", "+++++"])
def test_examination_needs_successful_runs_and_no_open_suspicion(runs):
    examination = Examination()
    for each in runs:
        assert not examination.is_complete
        examination.add(0, has_succeeded=each != "-", is_conclusive=each != "?")
    assert examination.is_complete


def test_examination_without_a_result_pauses_for_longer_each_time():
    examination, pauses = Examination(), []
    for _ in range(2 * MAX_ATTEMPTS):
        examination.add(0, has_succeeded=False, is_conclusive=True)
        pauses.append(examination.resume_at)
    assert list(dict.fromkeys(pauses)) == [0, FIRST_PAUSE, PAUSE_FACTOR * FIRST_PAUSE]


def test_one_child_examines_a_name_once(examinations):
    first, second = Child(), Child()
    for _ in range(EXAMINED_RUNS):
        assert [run(examinations, each) for each in (first, second)] == [True, False]
    assert examinations.profiles["a"].examination.is_complete
    assert not run(examinations, first)
    assert examinations.examiner("a") is None


@pytest.mark.parametrize("fate", ["retired", "stuck"])
def test_another_child_starts_over_if_the_examining_one_is_lost(examinations, fate):
    first, second = Child(), Child()
    for _ in range(EXAMINED_RUNS - 1):
        run(examinations, first)
    assert examinations.examiner("a") is first
    if fate == "retired":
        first.retired = True
    else:
        first.has_job, first.job_started_at = True, time.monotonic() - 2 * EXAMINER_TIMEOUT
    assert sum(run(examinations, second) for _ in range(20)) == EXAMINED_RUNS


@pytest.mark.parametrize(("usage", "examined"), [(WAITS, MAX_ATTEMPTS), (COMPUTES, FIRST_RUNS)])
def test_failing_runs_pass_no_examination_and_are_not_slowed_for_ever(examinations, usage, examined):
    first, second = Child(), Child()
    for _ in range(2):
        examinations.profiles["a"].runs.add(usage, is_warm=True)
    assert sum(run(examinations, first, usage, FAILURE) for _ in range(50)) == examined
    assert not run(examinations, second, usage, FAILURE)
    assert examinations.profiles["a"].examination.passed == 0


def test_findings_are_reported_and_obstacles_outlast_a_crash():
    found, child = [], Child()
    examinations = Examinations(2, found.append, can_examine=True)
    run(examinations, child, hazards=["a finding"])
    child.obstacles = {"it forks"}
    run(examinations, child, usage=None, outcome=FAILURE)
    assert (found, examinations.profiles["a"].obstacles) == (["a finding"], {"it forks"})


def test_runs_are_still_measured_with_the_watch_off():
    examinations, child = Examinations(2, pytest.fail, can_examine=False), Child()
    assert not any(run(examinations, child, COMPUTES) for _ in range(3))
    assert examinations.computes(examinations.profiles["a"])
