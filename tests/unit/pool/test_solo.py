"""The solo pool: jobs run one at a time in the loop's own thread, when the loop calls ``run_waiting``."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Iterator

import pytest

from greenworker.errors import StopTask
from greenworker.green.backends import get_backend
from greenworker.pool.base import Pool, PoolClosedError, Run, RunState
from greenworker.worker.steps import make_pool


@pytest.fixture
def rings() -> list[str]:
    return []


@pytest.fixture
def signs_of_life() -> threading.Semaphore:
    return threading.Semaphore(0)


@pytest.fixture
def pool(rings: list[str], signs_of_life: threading.Semaphore) -> Iterator[Pool]:
    made = make_pool(
        "solo", get_backend("solo"), 1, wake=lambda: rings.append("ring"), keep_alive=signs_of_life.release
    )
    made.start()
    yield made
    made.stop()


def test_heartbeats_are_sent_while_job_runs(pool: Pool, signs_of_life: threading.Semaphore) -> None:
    heard: list[bool] = []
    pool.submit(lambda run: heard.extend(signs_of_life.acquire(timeout=20.0) for _ in range(2)))
    assert pool.run_waiting()
    assert heard == [True, True]


def test_submit_wakes_loop_and_run_waiting_runs_one_job(pool: Pool, rings: list[str]) -> None:
    done: list[int] = []
    for number in range(2):
        pool.submit(lambda run, number=number: done.append(number))  # type: ignore[misc]
    assert (rings, done, pool.waiting, pool.busy, pool.size) == (["ring", "ring"], [], 2, 0, 1)
    assert pool.run_waiting()
    assert done == [0]
    assert pool.run_waiting()
    assert not pool.run_waiting()
    assert done == [0, 1]


def test_run_waiting_is_not_reentrant(pool: Pool) -> None:
    order: list[str] = []

    def outer(run: Run) -> None:
        pool.submit(lambda run: order.append("inner"))
        assert pool.run_waiting() is False
        assert pool.busy == 1
        order.append("outer")

    pool.submit(outer)
    while pool.run_waiting():
        pass
    assert order == ["outer", "inner"]


def test_jobs_have_separate_contexts_and_exceptions_are_contained(pool: Pool) -> None:
    variable = contextvars.ContextVar("variable", default="clean")
    seen: list[str] = []

    def job(run: Run) -> None:
        seen.append(variable.get())
        variable.set("dirty")
        raise SystemExit(1)

    runs = [pool.submit(job) for _ in range(2)]
    while pool.run_waiting():
        pass
    assert seen == ["clean", "clean"]
    assert [run.state for run in runs] == [RunState.ENDED] * 2


def test_throw_is_unsupported_but_waiting_job_can_be_cancelled(pool: Pool) -> None:
    done: list[int] = []
    run = pool.submit(lambda run: done.append(1))
    assert run.throw(StopTask()) is False
    assert run.cancel() is True
    assert run.cancel() is False
    assert pool.run_waiting() is False
    assert not done


def test_stop_cancels_waiting_jobs_and_refuses_new_ones(pool: Pool) -> None:
    run = pool.submit(lambda run: None)
    pool.stop()
    pool.stop()
    assert run.state is RunState.CANCELLED
    with pytest.raises(PoolClosedError, match="was not started, or was closed"):
        pool.submit(lambda run: None)
