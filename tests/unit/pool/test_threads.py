"""The thread pool: submitting from many threads, and failure to start a new thread."""

from __future__ import annotations

import logging
import threading

import pytest

from greenworker.errors import StopTask
from greenworker.green.base import SlotBody, SlotHandle
from greenworker.green.native import NativeRunner
from greenworker.pool.base import CAPABILITIES, Run
from greenworker.pool.slots import ThreadPool
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import Gate, started_pool


class ShortOfThreads(NativeRunner):
    """Starts up to ``left`` real threads, then fails."""

    def __init__(self, left: int) -> None:
        self.left = left

    def spawn[Owner](self, body: SlotBody[Owner], owner: Owner, run: object) -> SlotHandle:
        if self.left == 0:
            raise RuntimeError("can't start new thread")
        self.left -= 1
        return super().spawn(body, owner, run)


@pytest.mark.parametrize("left", [0, 2])
def test_jobs_are_kept_when_no_thread_can_be_started(left: int, caplog: pytest.LogCaptureFixture) -> None:
    runner, gate = ShortOfThreads(left), Gate()
    pool = ThreadPool(runner, 5, CAPABILITIES["threads"])
    pool.start()
    with caplog.at_level(logging.ERROR):
        runs = [pool.submit(gate) for _ in range(5)]
    assert "Cannot start a new thread" in caplog.text
    wait_until(lambda: gate.inside == left)
    runner.left = 5
    runs.append(pool.submit(gate))
    gate.open()
    assert pool.join(10)
    assert all(run.ended for run in runs)
    pool.stop()


def test_many_threads_may_submit_at_once() -> None:
    pool, lock, done = started_pool("threads", 8), threading.Lock(), [0]

    def job(run: Run) -> None:
        with lock:
            done[0] += 1

    def submit() -> None:
        for _ in range(500):
            pool.submit(job)

    submitters = [threading.Thread(target=submit) for _ in range(8)]
    for thread in submitters:
        thread.start()
    for thread in submitters:
        thread.join(20)
    assert pool.join(20)
    assert done == [4000]
    assert pool.busy == 0
    pool.stop()


def test_throw_into_thread_is_unsupported() -> None:
    pool, gate = started_pool("threads", 1), Gate()
    run = pool.submit(gate)
    wait_until(lambda: gate.inside == 1)
    assert not pool.capabilities.limits
    assert run.throw(StopTask()) is False
    assert pool.terminate(StopTask()) == 0
    gate.open()
    assert pool.join(10)
    pool.stop()
