"""Time limits on a real worker fire on time, whatever the task is waiting for."""

from __future__ import annotations

import os
import statistics
import time
from typing import Any

import pytest

from greenworker.errors import SoftTimeLimitExceeded, TimeLimitExceeded
from greenworker.execution.watchdog.preemption import SIGNAL
from tests.support import speed
from tests.support.scene import OpenScene, Scene
from tests.support.task_modules.hard_tasks import WAITS

pytestmark = pytest.mark.quick_cases("sqlite")

PROMPT = 0.1  # seconds by which a limit may be late for code that yields
ROUNDS = 7  # the median of these runs is checked, because a shared machine may delay a single one


def lateness(notes: list[dict[str, Any]], limit: float, sent_at: float) -> float:
    """Return the median time from ``limit`` until the tasks were interrupted, and check that none was early.

    A body may start a while after its timer, so by its own clock it may seem early. No timer starts before ``sent_at``.
    """
    late = [note["after"] - limit for note in notes]
    assert min(note["at"] for note in notes) - sent_at > limit - 0.02, f"one was before it was due: {notes}"
    assert max(late) > -0.02, f"all were before they were due: {notes}"
    return statistics.median(late)


@pytest.mark.parametrize("task", ["soft", "async_soft"])
def test_soft_limit_fires_on_time_and_can_be_caught(cell: Scene, task: str) -> None:
    sent_at = time.time()
    caught = [cell.call(task) for _ in range(ROUNDS)]
    assert {result.get(15) for result in caught} == {"cleaned up"}
    speed.at_most(lateness(cell.notes(*caught), 0.3, sent_at), PROMPT, "median seconds late")
    with pytest.raises(SoftTimeLimitExceeded):
        cell.run(task, False)


@pytest.mark.parametrize("swallow", [False, True])
def test_hard_limit_fires_on_time(cell: Scene, swallow: bool) -> None:
    sent_at = time.time()
    results = [cell.call("hard", swallow) for _ in range(ROUNDS)]
    for result in results:
        with pytest.raises(TimeLimitExceeded, match=r"0\.3"):
            result.get(15)
        assert "time.sleep(30)" in (result.traceback or ""), "where it was is told"
    notes = cell.notes(*results)
    speed.at_most(lateness(notes, 0.3, sent_at), PROMPT, "median seconds late")
    assert {note["raised"] for note in notes} == {"StopTask"}


def test_hard_limit_stops_coroutine_on_time(cell: Scene) -> None:
    sent_at = time.time()
    results = [cell.call("async_hard") for _ in range(ROUNDS)]
    for result in results:
        with pytest.raises(TimeLimitExceeded):
            result.get(15)
        assert "asyncio.sleep(30)" in (result.traceback or ""), "where it was is told"
    speed.at_most(lateness(cell.wait_notes(ROUNDS, *results), 0.3, sent_at), PROMPT, "median seconds late")


@pytest.mark.full
def test_the_watchdogs_signal_never_breaks_the_loop_of_async_tasks(open_scene: OpenScene) -> None:
    """An overloaded worker sends itself this signal while tasks pass their limits, so it can arrive at any line."""
    with open_scene("redis", results=True, worker={"concurrency": 1_000}) as scene:
        [worker] = scene.start("worker")
        for _ in range(6):
            results = [scene.call("async_wait", 0.9 + number / 1_500, time_limit=1) for number in range(300)]
            deadline = time.monotonic() + 1.6
            while time.monotonic() < deadline:
                os.kill(worker.pid, SIGNAL)
                time.sleep(0.0002)
            assert {type(each.get(30, propagate=False)) for each in results} <= {str, TimeLimitExceeded}
            assert scene.call("async_wait", 0.01).get(15) == "waited"
        assert "Exception in callback" not in worker.output


def test_hard_limit_fires_after_soft_limit_was_caught(cell: Scene) -> None:
    result = cell.call("both")
    with pytest.raises(TimeLimitExceeded, match=r"0\.4"):
        result.get(15)
    assert [note["raised"] for note in cell.notes(result)] == ["SoftTimeLimitExceeded"]


def test_limits_interrupt_every_kind_of_wait(cell: Scene) -> None:
    """Whatever the task is waiting for, it fails with the limit's own exception."""
    for options, raised in (
        ({"time_limit": 0.3}, TimeLimitExceeded),
        ({"soft_time_limit": 0.3, "time_limit": 10.0}, SoftTimeLimitExceeded),
    ):
        sent_at = time.time()
        results = {where: cell.call("blocked", where, **options) for where in WAITS}
        for result in results.values():
            with pytest.raises(raised):
                result.get(15)
        speed.at_most(lateness(cell.notes(*results.values()), 0.3, sent_at), PROMPT, "median seconds late")


def test_time_limits_from_message_apply(cell: Scene) -> None:
    with pytest.raises(TimeLimitExceeded, match=r"0\.2"):
        cell.run("held", "/nonexistent", time_limit=0.2)
    with pytest.raises(SoftTimeLimitExceeded):
        cell.run("held", "/nonexistent", soft_time_limit=0.2)
