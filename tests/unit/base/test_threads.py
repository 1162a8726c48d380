"""Threads that work in the background: their start/stop contract, and what becomes of jobs that fail."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Iterator, Sequence

import pytest

from greenworker.base import threads
from greenworker.base.threads import LoopThread, QueueThread
from tests.support.polling import wait_until
from tests.support.stress import stress_thread

TIMEOUT = 5.0


class Work:
    """Does jobs and notes them. ``failing`` has how often each job fails; ``held`` keeps the thread in its work."""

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


def test_a_loop_keeps_the_contract() -> None:
    def loop() -> None:
        while not thread.stopping:
            thread.wait(TIMEOUT)

    thread = LoopThread("loop", loop)
    stress_thread("loop", thread.start, lambda: thread.stop(TIMEOUT))


def test_a_queue_keeps_the_contract(queue: QueueThread[int]) -> None:
    stress_thread("queue", queue.start, lambda: queue.stop(TIMEOUT))


def test_jobs_are_done_in_order_and_together(queue: QueueThread[int], work: Work) -> None:
    put(queue, range(100))
    queue.start()
    assert queue.stop(TIMEOUT)
    assert (work.done, work.batches) == (list(range(100)), [16] * 6 + [4])


def test_what_fails_is_tried_again_before_others_until_it_is_alone(queue: QueueThread[int], work: Work) -> None:
    work.failing = {3: 5}
    put(queue, range(20))
    queue.start()
    wait_until(lambda: len(work.done) == 20, TIMEOUT)
    assert work.batches == [16, 4, 1, 1, 1, 1, 1]
    assert work.done == [job for job in range(19) if job != 3] + [3, 19]


def test_others_need_not_wait_for_what_fails(work: Work) -> None:
    queue = QueueThread("queue", work, max_batch=2, retry_delays=(0.001, 0.002), keep_order=False)
    work.failing = {0: 1_000_000}
    put(queue, range(20))
    queue.start()
    wait_until(lambda: work.done == list(range(1, 20)), TIMEOUT)
    assert queue.stop(TIMEOUT), "what fails does not hold up the end"


def test_heavy_jobs_go_alone(work: Work) -> None:
    queue = QueueThread("queue", work, max_batch=10, weigh=lambda job: job, max_weight=100)
    put(queue, [1, 1, 100, 1, 99, 1, 1])
    queue.start()
    assert queue.stop(TIMEOUT)
    assert work.batches == [3, 2, 2]


def test_an_error_drops_the_jobs_and_not_the_thread(work: Work, caplog: pytest.LogCaptureFixture) -> None:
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


def test_a_loop_that_fails_begins_anew(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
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


def test_a_thread_that_ends_when_idle_loses_no_job(work: Work) -> None:
    queue = QueueThread("queue", work, max_batch=16, persistent=False)
    for job in range(2_000):
        queue.put(job)
        queue.start()
    wait_until(lambda: not queue.running, TIMEOUT)
    assert work.done == list(range(2_000))


def test_one_that_hangs_is_left_behind_and_never_doubled(queue: QueueThread[int], work: Work) -> None:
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


def test_stop_in_the_thread_itself_does_not_wait() -> None:
    answers: list[bool] = []
    thread = LoopThread("loop", lambda: answers.append(thread.stop(TIMEOUT)))
    thread.start()
    wait_until(lambda: answers == [True], TIMEOUT)


def test_the_thread_knows_nothing_of_who_started_it() -> None:
    whose = contextvars.ContextVar("whose", default="nobody's")
    found: list[str] = []
    whose.set("a task's")
    LoopThread("loop", lambda: found.append(whose.get())).start()
    wait_until(lambda: found == ["nobody's"], TIMEOUT)
