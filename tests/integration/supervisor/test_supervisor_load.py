"""Constant recycling and reloading of two workers at half load loses, delays and duplicates no task."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from greenworker.errors import EXIT_OK
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import LIGHT, Marks, OpenScene, Scene

pytestmark = [pytest.mark.scale, pytest.mark.timeout(900)]
BACKLOG = 3_000  # tasks used to measure the throughput of two workers
MAX_TASKS = 400
RECYCLES, RELOADS = 50, 10
LATEST_START = 2.0  # seconds from send to start
TURN = 0.05  # seconds between two batches


@contextmanager
def steady(scene: Scene, rate: float) -> Iterator[list[int]]:
    """Send ``rate`` tasks a second while the block runs; yields their numbers."""
    sent: list[int] = []
    ending = threading.Event()

    def send() -> None:
        due = time.monotonic()
        while not ending.wait(max(0.0, due - time.monotonic())):
            due += TURN
            numbers = range(len(sent), len(sent) + round(rate * TURN))
            scene.send_each("tests.compute", [(number, time.monotonic()) for number in numbers])
            sent.extend(numbers)

    thread = threading.Thread(target=send, name="sender")
    thread.start()
    try:
        yield sent
    finally:
        ending.set()
        thread.join(30.0)


def wait_for_more(marks: Marks, count: int) -> None:
    enough = marks.count + count
    wait_until(lambda: marks.count >= enough, 60.0)


def processes(marks: Marks) -> set[str]:
    """Return the processes that have run tasks."""
    return {line.split()[2] for line in marks.lines()}


@pytest.mark.parametrize("kind", ["sqlite", "redis", "rabbitmq"])
def test_recycling_and_reloading_cause_no_loss_delay_or_duplicates(
    open_scene: OpenScene, kind: str, capsys: pytest.CaptureFixture[str]
) -> None:
    scene = open_scene(
        kind, app=LIGHT, log={"level": "WARNING"}, worker={"processes": 2, "concurrency": 50, "max_tasks": MAX_TASKS}
    )
    marks = Marks(scene)
    scene.send_each("tests.compute", [(-number, time.monotonic()) for number in range(1, BACKLOG + 1)])
    with scene.worker() as worker:
        wait_until(lambda: marks.count > 0, 20.0)
        began = time.monotonic()
        wait_until(lambda: marks.count >= BACKLOG, 60.0)
        rate = BACKLOG / (time.monotonic() - began) / 2
        before = processes(marks)
        with steady(scene, rate) as sent:
            for number in range(RELOADS):
                worker.send(signal.SIGHUP)
                worker.wait_for_line("Reloading: ", count=number + 1)
                wait_for_more(marks, 4 * MAX_TASKS)
            while len(processes(marks) - before) < RECYCLES + 2 * RELOADS:
                wait_for_more(marks, MAX_TASKS)
        wait_until(lambda: marks.count >= BACKLOG + len(sent), 30.0, "every task has run", lambda: marks.count)
        assert worker.stop() == EXIT_OK
    runs = [(int(number), float(late)) for number, late, _ in map(str.split, marks.lines()) if int(number) >= 0]
    late = sorted((late for _, late in runs), reverse=True)
    with capsys.disabled():
        print(f"\n{kind}: {len(sent):,} tasks, {rate:,.0f}/s; latest starts after {late[:3]} s", end="", flush=True)
    assert sorted(number for number, _ in runs) == sent, "each ran once"
    speed.at_most(late[0], LATEST_START, "seconds until the latest start")
