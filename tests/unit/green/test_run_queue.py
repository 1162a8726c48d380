"""Turns: slots are woken in order, and the loop polls between those that take long."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from greenworker.green.shared import TIME_SLICE, RunQueue
from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.programs import load_program


class Hub:
    """Runs what it is given when the test says so, and notes when it polls."""

    def __init__(self) -> None:
        self.done: list[str] = []
        self.soon: list[Callable[[], None]] = []
        self.turns = RunQueue(self.soon.append, self._after_poll)

    def _after_poll(self, function: Callable[[], None]) -> None:
        self.soon += [lambda: self.done.append("poll"), function]

    def wake(self, name: str, seconds: float = 0.0) -> None:
        def woken() -> None:
            until = time.monotonic() + seconds
            while time.monotonic() < until:
                pass
            self.done.append(name)

        self.turns.add(woken)

    def run(self) -> None:
        while self.soon:
            self.soon.pop(0)()


def test_quick_ones_share_a_turn() -> None:
    hub = Hub()
    for name in "abc":
        hub.wake(name)
    assert len(hub.soon) == 1
    hub.run()
    assert hub.done == ["a", "b", "c"]
    hub.wake("d")
    hub.run()
    assert hub.done[-1] == "d"


def test_one_that_is_added_meanwhile_waits_for_the_next_turn() -> None:
    hub = Hub()
    hub.turns.add(lambda: hub.wake("late"))
    hub.wake("a")
    hub.soon.pop(0)()
    assert hub.done == ["a"]
    hub.run()
    assert hub.done == ["a", "late"]


def test_the_loop_polls_after_a_long_one() -> None:
    hub = Hub()
    for name in "abc":
        hub.wake(name, 2 * TIME_SLICE)
    hub.run()
    assert hub.done == ["a", "poll", "b", "poll", "c"]


def test_one_that_raises_does_not_keep_the_others_asleep() -> None:
    hub = Hub()

    def broken() -> None:
        raise ZeroDivisionError

    hub.turns.add(broken)
    hub.wake("b")
    with pytest.raises(ZeroDivisionError):
        hub.run()
    hub.run()
    assert hub.done == ["b"]


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_whoever_is_due_waits_for_one_computing_job_at_most(pool: str) -> None:
    """A crowd of jobs that compute for 20 ms each; without turns the hub runs them all before it looks at the time."""
    most = run_patched(pool, load_program("green_turns/cpu_bound_jobs"))
    assert int(most) <= 1
