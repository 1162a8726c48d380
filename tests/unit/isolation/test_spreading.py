"""When a task name is spread over child processes, and when it moves back. Time and CPUs are simulated."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from greenworker.base.resources import idle_seconds
from greenworker.isolation.profiles import Profile
from greenworker.isolation.spreading import ADVICE_DELAY, JUDGE_INTERVAL, RETRY_DELAY, Spreader

INTERVAL = 0.25  # between looks at the loop, with three children


class Machine:
    def __init__(self, children=3, cpus=2) -> None:
        self.now = self.busy = self.idle = 0.0
        self.report, self.other = Profile("report", "auto"), Profile("other", "auto")
        self.exports = [Profile(f"export{number}", "auto") for number in range(5)]
        profiles = {each.name: each for each in (self.report, self.other, *self.exports)}
        self.spreader = Spreader(profiles, children, cpus, 0.0, lambda: (self.busy, self.idle))

    def green(self, seconds=2 * INTERVAL, *, cpu=0.01, wall=0.02, busy=1.0, idle=0.8, share=1.0, running=2) -> bool:
        """Run ``report`` green for ``share`` of the loop's busy time. Return whether it is spread afterwards."""
        for _ in range(int(seconds / INTERVAL)):
            self.spreader.add_sample("report", INTERVAL * busy * share, running)
            self.spreader.add_sample("other", INTERVAL * busy * (1 - share), 2)
            for _ in range(int(INTERVAL * busy * share / cpu)):
                self.spreader.add_green_run("report", wall)
            self._advance(INTERVAL, busy, idle, has_backlog=False)
        return self.report.spread

    def in_children(self, rate, *, cpu=0.01, wall=0.012, idle=0.0, has_backlog=True) -> bool:
        for _ in range(int(rate * JUDGE_INTERVAL)):
            self.spreader.add_child_run("report", wall, cpu)
        self._advance(JUDGE_INTERVAL, 0.1, idle, has_backlog)
        return self.report.spread

    def green_exports(self) -> None:
        """Have five names share the loop equally, which finishes 100 of their runs a second."""
        for _ in range(2):
            for profile in self.exports:
                self.spreader.add_sample(profile.name, INTERVAL / 5, 1)
                for _ in range(5):
                    self.spreader.add_green_run(profile.name, 0.02)
            self._advance(INTERVAL, 1.0, 0.8, has_backlog=False)

    def exports_in_children(self, *rates) -> list[bool]:
        for profile, rate in zip(self.exports, rates, strict=True):
            for _ in range(int(rate * JUDGE_INTERVAL)):
                self.spreader.add_child_run(profile.name, 0.012, 0.01)
        self._advance(JUDGE_INTERVAL, 0.1, 0.0, has_backlog=True)
        return [each.spread for each in self.exports]

    def _advance(self, seconds, busy, idle, has_backlog) -> None:
        self.now, self.busy, self.idle = self.now + seconds, self.busy + busy * seconds, self.idle + idle * seconds
        self.spreader.review(self.now, has_backlog=has_backlog)


def test_task_is_spread_for_duration_of_each_backlog() -> None:
    machine = Machine()
    for _ in range(2):
        assert machine.green()
        assert all(machine.in_children(160) for _ in range(10))
        assert not machine.in_children(20, has_backlog=False)


@pytest.mark.parametrize(
    "load",
    [{"busy": 0.6}, {"idle": 0.1}, {"wall": 0.2}, {"cpu": 0.001, "wall": 0.002}, {"share": 0.1}, {"running": 16}],
    ids=[
        "the loop has time",
        "no core is idle",
        "it waits",
        "it is too short",
        "another name fills the loop",
        "it grows",
    ],
)
def test_task_stays_green_when_spreading_would_not_help(load: dict[str, float]) -> None:
    assert not Machine().green(10, **load)


@pytest.mark.parametrize(
    "runs", [{"rate": 90}, {"rate": 0}, {"rate": 160, "cpu": 0.001}], ids=["slower", "they hang", "they begin to wait"]
)
def test_task_that_gains_nothing_moves_back_and_is_retried_later(runs: dict[str, float]) -> None:
    machine = Machine()
    assert machine.green()
    assert machine.in_children(160)
    assert not machine.in_children(**runs)
    assert not machine.green(RETRY_DELAY - 1)
    assert machine.green(1)


@pytest.mark.parametrize(("wall", "is_spread"), [(0.018, True), (0.116, False)])
def test_sample_in_a_child_shows_whether_runs_have_only_waited_for_each_other(wall: float, is_spread: bool) -> None:
    machine = Machine()
    assert not machine.green(cpu=0.016, wall=0.116, running=6)
    assert machine.report.needs_sample
    assert machine.in_children(3, cpu=0.016, wall=wall) == is_spread
    assert not machine.report.needs_sample


def test_names_that_fill_the_loop_together_are_spread_and_judged_together() -> None:
    machine = Machine()
    machine.green_exports()
    assert all(machine.exports_in_children(30, 30, 30, 30, 30))
    assert all(machine.exports_in_children(150, 0, 0, 0, 0))  # the backlog's mix has changed
    assert not any(machine.exports_in_children(15, 15, 15, 15, 15))


def test_name_follows_a_spread_one_although_no_core_is_idle() -> None:
    machine = Machine()
    machine.green_exports()
    assert machine.green(INTERVAL, busy=0.3, idle=0.0, wall=0.05)


def test_all_names_move_back_if_the_runs_of_one_hang_in_the_children() -> None:
    machine = Machine()
    machine.green_exports()
    assert all(machine.exports_in_children(30, 30, 30, 30, 30))
    assert not any(machine.exports_in_children(0, 1, 1, 1, 1))


@pytest.mark.parametrize(("children", "is_spread"), [(3, False), (8, True)])
def test_task_that_partly_waits_is_spread_if_prefork_has_enough_children(children: int, is_spread: bool) -> None:
    machine = Machine(children)
    assert not machine.green(2, cpu=0.02, wall=0.12, running=6)
    machine.in_children(3, cpu=0.02, wall=0.1)
    assert machine.report.spread == is_spread
    assert all(machine.in_children(80, cpu=0.02, wall=0.1) == is_spread for _ in range(5))


def test_task_stays_green_if_all_of_preforks_children_would_need_only_one_core() -> None:
    machine = Machine(32, cpus=8)
    machine.green(6, cpu=0.01, wall=0.32, running=32)
    assert machine.report.needs_sample
    assert not machine.in_children(3, cpu=0.01, wall=0.3) and not machine.in_children(3, cpu=0.01, wall=0.3)
    assert not machine.report.needs_sample


@pytest.mark.parametrize(("cpus", "is_spread"), [(2, False), (8, True)])
def test_webhooks_do_not_get_dozens_of_children_on_few_cpus(cpus: int, is_spread: bool) -> None:
    machine = Machine(32, cpus)
    machine.green(6, cpu=0.009, wall=0.28, running=32)
    for _ in range(2):
        machine.in_children(3, cpu=0.012, wall=0.215)
    assert machine.report.spread == is_spread


def test_short_bursts_do_not_start_many_children() -> None:
    machine = Machine(32)
    for _ in range(10):
        assert not machine.green(1.5, running=32)
        assert not machine.green(1.5, busy=0.1, running=32)
    assert any(machine.green(1.5, running=32) for _ in range(4))  # without the pauses


def test_runs_that_take_turns_at_a_lock_stay_in_children() -> None:
    machine = Machine()
    assert machine.green(cpu=0.0625, wall=0.15)
    assert all(machine.in_children(14, cpu=0.0625, wall=0.21) for _ in range(5))
    assert not machine.in_children(14, cpu=0.02, wall=0.21)


def test_an_extra_child_runs_only_if_the_others_leave_a_core_partly_idle() -> None:
    machine = Machine()
    assert machine.green()
    needs = []
    for idle in (0.9, 0.1, 0.6, 0.0):  # at first, the children are starting
        assert machine.in_children(160, idle=idle)
        needs.append(machine.spreader.needs_extra_child)
    assert needs == [False, False, True, True]
    assert not machine.in_children(20, has_backlog=False)
    assert machine.green() and not machine.spreader.needs_extra_child


def test_task_that_uses_gevent_is_not_spread() -> None:
    machine = Machine()
    machine.report.keep_patched(1.0)
    assert not machine.green()


def test_a_slow_first_run_spreads_nothing() -> None:
    machine = Machine()
    assert not machine.green(INTERVAL, cpu=INTERVAL, wall=INTERVAL)
    assert not machine.green(10, cpu=0.001, wall=0.002)


def test_children_are_not_judged_while_they_start_or_lack_work() -> None:
    machine = Machine()
    assert machine.green()
    assert machine.in_children(50)
    machine.spreader.review(machine.now, has_backlog=False)
    machine.now += 600
    assert machine.in_children(1)
    assert not machine.in_children(50)


def test_processes_flag_is_suggested_once_if_children_cannot_help(caplog: pytest.LogCaptureFixture) -> None:
    machine = Machine()
    caplog.set_level(logging.WARNING)
    machine.green(ADVICE_DELAY - 1, wall=0.2)
    machine.green(2 * ADVICE_DELAY, wall=0.2, idle=0.0)
    machine.green(ADVICE_DELAY - 1, wall=0.2)
    assert not caplog.messages
    machine.green(3 * ADVICE_DELAY, wall=0.2)
    assert ["--processes" in message for message in caplog.messages] == [True]


def test_only_the_allowed_cpus_count_as_idle(tmp_path: Path) -> None:
    stat = tmp_path / "stat"
    assert idle_seconds({1}, stat) == 0
    stat.write_text("cpu  9 9 9 900 900\ncpu0 1 1 1 700 0\ncpu1 1 1 1 200 50\nintr 5\n")
    assert idle_seconds({1}, stat) == 2.5
