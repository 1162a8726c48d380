"""Background threads: their start/stop contract and the handling of failed jobs."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Iterator, Sequence

import pytest

from greenworker.base import threads
from greenworker.base.threads import LoopThread, QueueThread
from tests.support.bootsteps.stress import stress_thread
from tests.support.polling import wait_until

TIMEOUT = 5.0


class Work:
    """Records processed jobs. ``failing`` counts each job's remaining failures; clearing ``goes_on`` blocks it."""

    def __init__(self) -> None:
        self.done: list[int] = []
        self.batches: list[int] = []
        self.failing: dict[int, int] = {}
        self.goes_on = threading.Event()
        self.goes_on.set()

    def __call__(self, jobs: Sequence[int]) -> Sequence[int]:
        self.batches.append(len(jobs))
        assert self.goes_on.wait(TIMEOUT)
        failed = [job for job in jobs if self.failing.get(job, 0)]
        for job in failed:
            self.failing[job] -= 1
        self.done += [job for job in jobs if job not in failed]
        return failed


@pytest.fixture
def work() -> Work:
    return Work()


@pytest.fixture
def queue(work: Work) -> Iterator[QueueThread[int]]:
    made = QueueThread("queue", work, max_batch=16, retry_delays=(0.001, 0.002))
    yield made
    work.goes_on.set()
    assert made.stop(TIMEOUT)


def put(queue: QueueThread[int], jobs: Sequence[int]) -> None:
    for job in jobs:
        queue.put(job)


def test_loop_thread_survives_start_stop_stress() -> None:
    def loop() -> None:
        while not thread.stopping:
            thread.wait(TIMEOUT)

    thread = LoopThread("loop", loop)
    stress_thread("loop", thread.start, lambda: thread.stop(TIMEOUT))


def test_queue_thread_survives_start_stop_stress(queue: QueueThread[int]) -> None:
    stress_thread("queue", queue.start, lambda: queue.stop(TIMEOUT))


def test_jobs_are_processed_in_order_in_batches(queue: QueueThread[int], work: Work) -> None:
    put(queue, range(100))
    queue.start()
    assert queue.stop(TIMEOUT)
    assert (work.done, work.batches) == (list(range(100)), [16] * 6 + [4])


def test_failed_job_is_retried_first_in_shrinking_batches(queue: QueueThread[int], work: Work) -> None:
    work.failing = {3: 5}
    put(queue, range(20))
    queue.start()
    wait_until(lambda: len(work.done) == 20, TIMEOUT)
    assert work.batches == [16, 4, 1, 1, 1, 1, 1]
    assert work.done == [job for job in range(19) if job != 3] + [3, 19]


def test_failing_job_does_not_block_others_without_keep_order(work: Work) -> None:
    queue = QueueThread("queue", work, max_batch=2, retry_delays=(0.001, 0.002), keep_order=False)
    work.failing = {0: 1_000_000}
    put(queue, range(20))
    queue.start()
    wait_until(lambda: work.done == list(range(1, 20)), TIMEOUT)
    assert queue.stop(TIMEOUT), "what fails does not hold up the end"


def test_batch_ends_at_max_weight(work: Work) -> None:
    queue = QueueThread("queue", work, max_batch=10, weigh=lambda job: job, max_weight=100)
    put(queue, [1, 1, 100, 1, 99, 1, 1])
    queue.start()
    assert queue.stop(TIMEOUT)
    assert work.batches == [3, 2, 2]


def test_exception_drops_batch_and_thread_continues(work: Work, caplog: pytest.LogCaptureFixture) -> None:
    def fail_once(jobs: Sequence[int]) -> Sequence[int]:
        if jobs[0] == 0:
            raise SystemExit(3)
        return work(jobs)

    queue = QueueThread("queue", fail_once, max_batch=1)
    queue.start()
    put(queue, [0, 1])
    wait_until(lambda: work.done == [1], TIMEOUT)
    queue.stop(TIMEOUT)
    assert "failed to process 1 job(s) and dropped them" in caplog.text


def test_loop_restarts_after_exception(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    calls: list[None] = []

    def loop() -> None:
        calls.append(None)
        if len(calls) < 3:
            raise LookupError("a fault")

    monkeypatch.setattr(threads, "RESTART_DELAY", 0.001)
    thread = LoopThread("loop", loop)
    thread.start()
    wait_until(lambda: not thread.running, TIMEOUT)
    assert len(calls) == 3 and caplog.text.count("LookupError: a fault") == 2


def test_non_persistent_thread_loses_no_jobs(work: Work) -> None:
    queue = QueueThread("queue", work, max_batch=16, persistent=False)
    for job in range(2_000):
        queue.put(job)
        queue.start()
    wait_until(lambda: not queue.running, TIMEOUT)
    assert work.done == list(range(2_000))


def test_restart_after_stop_timeout_reuses_hung_thread(queue: QueueThread[int], work: Work) -> None:
    work.goes_on.clear()
    queue.start()
    queue.put(1)
    wait_until(lambda: bool(work.batches), TIMEOUT)
    assert not queue.stop(0.01)
    queue.put(2)
    queue.start()
    assert sum(thread.name == "queue" for thread in threading.enumerate()) == 1
    work.goes_on.set()
    wait_until(lambda: work.done == [1, 2], TIMEOUT)
    assert queue.running


def test_stop_called_from_own_thread_does_not_block() -> None:
    answers: list[bool] = []
    thread = LoopThread("loop", lambda: answers.append(thread.stop(TIMEOUT)))
    thread.start()
    wait_until(lambda: answers == [True], TIMEOUT)


def test_thread_does_not_inherit_context_variables() -> None:
    whose = contextvars.ContextVar("whose", default="nobody's")
    found: list[str] = []
    whose.set("a task's")
    LoopThread("loop", lambda: found.append(whose.get())).start()
    wait_until(lambda: found == ["nobody's"], TIMEOUT)
