"""When a green task name saturates the core. Time and CPUs are simulated."""

import logging
from pathlib import Path

import pytest
from greenworker.isolation.placement.profiles import Profile
from greenworker.isolation.placement.saturation import ADVICE_DELAY, Saturation
from greenworker.isolation.placement.verdicts import Cause, Verdict

from greenworker.base.resources import idle_seconds


class Machine:
    def __init__(self, names=("report",), **in_child):
        self.now = self.busy = self.idle = 0.0
        self.names = names
        profiles = {name: Profile(name, Verdict(Cause.EXAMINED, **in_child)) for name in names}
        self.saturation = Saturation(profiles, 3, 2, 0.0, lambda: (self.busy, self.idle))

    def green(self, seconds=1.0, *, cpu=0.01, wall=0.02, busy=1.0, idle=0.8, share=1.0, running=2):
        """Run the names for ``share`` of the loop's busy time, and return those that should move."""
        moved = set()
        step = cpu / busy / share
        for number in range(int(seconds / step)):
            name = self.names[number % len(self.names)]
            self.now, self.busy, self.idle = self.now + step, self.busy + busy * step, self.idle + idle * step
            self.saturation.add_sample(name, cpu, running)
            self.saturation.add_sample("other", busy * step - cpu, 2)
            moved.update(self.saturation.add_run(name, wall, self.now))
        return moved


@pytest.mark.parametrize("names", ["a", "abcde"])
def test_names_that_fill_the_loop_together_move_together(names):
    assert Machine(names).green() == set(names)


@pytest.mark.parametrize(
    "load",
    [{"busy": 0.6}, {"idle": 0.1}, {"wall": 0.2}, {"cpu": 0.001, "wall": 0.002}, {"share": 0.1}, {"running": 16}],
    ids=["the loop has time", "no core is idle", "it waits", "it is too short", "another fills the loop", "it grows"],
)
def test_name_stays_green_if_children_would_not_help(load):
    assert not Machine().green(10, **load)


@pytest.mark.parametrize(("waited", "moves"), [(0.002, True), (0.1, False)])
def test_runs_in_a_child_show_whether_green_runs_only_wait_for_each_other(waited, moves):
    assert bool(Machine(cpu=0.016, waited=waited).green(cpu=0.016, wall=0.116, running=6)) == moves


def test_slow_first_run_moves_nothing():
    machine = Machine()
    assert not machine.green(0.25, cpu=0.25, wall=0.25)
    assert not machine.green(10, cpu=0.001, wall=0.002)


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
