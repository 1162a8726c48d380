"""The run queue wakes slots in order and polls for I/O between slow ones."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from greenworker.green.shared import TIME_SLICE, RunQueue
from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.programs import load_program


class Hub:
    """A fake hub that runs its callbacks on demand and records each poll."""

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


def test_fast_callbacks_run_in_one_iteration() -> None:
    hub = Hub()
    for name in "abc":
        hub.wake(name)
    assert len(hub.soon) == 1
    hub.run()
    assert hub.done == ["a", "b", "c"]
    hub.wake("d")
    hub.run()
    assert hub.done[-1] == "d"


def test_callback_added_during_iteration_runs_in_the_next() -> None:
    hub = Hub()
    hub.turns.add(lambda: hub.wake("late"))
    hub.wake("a")
    hub.soon.pop(0)()
    assert hub.done == ["a"]
    hub.run()
    assert hub.done == ["a", "late"]


def test_loop_polls_after_slow_callback() -> None:
    hub = Hub()
    for name in "abc":
        hub.wake(name, 2 * TIME_SLICE)
    hub.run()
    assert hub.done == ["a", "poll", "b", "poll", "c"]


def test_raising_callback_does_not_block_the_rest() -> None:
    hub = Hub()

    def broken() -> None:
        raise ZeroDivisionError

    hub.turns.add(broken)
    hub.wake("b")
    with pytest.raises(ZeroDivisionError):
        hub.run()
    hub.run()
    assert hub.done == ["b"]


@pytest.mark.quick_cases("gevent")
@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_due_timer_waits_for_at_most_one_cpu_bound_job(pool: str) -> None:
    """Many jobs use 20 ms of CPU each. Without the run queue, the hub would run them all before checking timers."""
    most = run_patched(pool, load_program("green_turns/cpu_bound_jobs"))
    assert int(most) <= 1
