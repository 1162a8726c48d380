"""The order and latency with which a real worker starts messages from several full queues.

Each task writes the name of its queue to a journal, so the journal shows the start order.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from itertools import accumulate

import psutil
import pytest

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, LIGHT, Marks, OpenScene, Scene

POOLS = ("gevent", "eventlet", "threads", "solo")
SLOTS, MULTIPLIER = 10, 2
PREFETCH = SLOTS * MULTIPLIER
SLOTS_AND_PREFETCH = {"concurrency": SLOTS, "prefetch_multiplier": MULTIPLIER}

Told = Callable[[str], None]


@pytest.fixture
def told(capsys: pytest.CaptureFixture[str]) -> Told:
    """A function that prints a measurement, bypassing pytest's capture."""

    def tell(text: str) -> None:
        with capsys.disabled():
            print(f"\n{text}", end="", flush=True)

    return tell


@pytest.fixture(params=BROKERS)
def broker(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def scene(broker: str, open_scene: OpenScene) -> Scene:
    weights = {"queue heavy": {"weight": 3}}
    return open_scene(broker, app=LIGHT, log={"level": "WARNING"}, **weights)


@pytest.fixture
def marks(scene: Scene) -> Marks:
    return Marks(scene)


def fill(scene: Scene, count: int, *queues: str) -> None:
    """Send ``count`` tasks to each queue. They record the queue's name."""
    for queue in queues:
        scene.send("mark", queue, count=count, queue=queue)


@pytest.mark.quick_cases("redis")
@pytest.mark.parametrize("pool", ["gevent", pytest.param("threads", marks=pytest.mark.full)])
def test_queues_are_served_by_weight(pool: str, scene: Scene, marks: Marks, broker: str, told: Told) -> None:
    """With weights of 3 to 1, the first 1,000 starts split 750 to 250, and stay near that ratio throughout."""
    waiting = 1_000
    fill(scene, waiting, "light", "heavy")
    how = {"queues": "light, heavy", "queue_order": "weighted", "pool": pool, **SLOTS_AND_PREFETCH}
    with scene.worker(worker=how) as worker:
        wait_until(lambda: marks.count == 2 * waiting, 30.0, "all have run")
        assert worker.stop() == 0
    starts = marks.lines()
    assert (starts.count("heavy"), starts.count("light")) == (waiting, waiting)
    heavies = list(accumulate(name == "heavy" for name in starts[:1_000]))
    worst = max(abs(count - 0.75 * number) for number, count in enumerate(heavies, 1))
    told(f"{broker}, {pool}: {heavies[-1]} to {1_000 - heavies[-1]}, at most {worst:.0f} off on the way")
    assert abs(heavies[-1] - 750) <= PREFETCH
    assert worst <= 3 * PREFETCH  # a broker stall lets the other queue's prefetch through, which evens out later


@pytest.mark.quick_cases("sqlite")
def test_strict_order_drains_queues_one_by_one(scene: Scene, marks: Marks) -> None:
    """Each queue is drained before the next one in the list starts, except for prefetched messages."""
    waiting = 300
    fill(scene, waiting, "three", "two", "one")
    with scene.worker(worker={"queues": "one, two, three", "queue_order": "strict", **SLOTS_AND_PREFETCH}) as worker:
        wait_until(lambda: marks.count == 3 * waiting, 30.0, "all have run")
        assert worker.stop() == 0
    starts = marks.lines()
    for index, name in enumerate(["one", "two", "three"]):
        assert starts.count(name) == waiting
        # Twice, because a long broker stall lets one more prefetch from the other queues through.
        assert starts.index(name) >= index * waiting - 2 * PREFETCH, f"{name} began too early"
        assert starts[: (index + 1) * waiting + 2 * PREFETCH].count(name) == waiting, f"{name} was held up"


@pytest.mark.parametrize("broker", ["sqlite"])  # for RabbitMQ, see test_celery_client_priority
def test_higher_priority_starts_first(scene: Scene, marks: Marks) -> None:
    """A higher number is a higher priority. The sending order does not matter."""
    waiting, priorities = 100, [3, 9, 0, 6]
    for priority in priorities:
        scene.send("mark", str(priority), count=waiting, priority=priority)
    with scene.worker(worker=SLOTS_AND_PREFETCH) as worker:
        wait_until(lambda: marks.count == waiting * len(priorities), 30.0, "all have run")
        assert worker.stop() == 0
    starts = [int(mark) for mark in marks.lines()]
    expected = sorted(starts, reverse=True)
    assert expected == [priority for priority in sorted(priorities, reverse=True) for _ in range(waiting)]
    for priority in priorities:
        assert abs(starts.index(priority) - expected.index(priority)) <= PREFETCH, f"priority {priority}"


@pytest.mark.quick_cases("both")
@pytest.mark.parametrize(
    ("arguments", "taken"),
    [
        (["-Q", "two,three"], {"two", "three"}),
        (["-X", "two"], {"one", "three"}),
        (["-Q", "one,two", "-X", "one"], {"two"}),
    ],
    ids=["only two", "all but one", "both"],
)
@pytest.mark.parametrize("broker", ["sqlite"])
def test_command_line_selects_queues(arguments: list[str], taken: set[str], scene: Scene) -> None:
    """-Q replaces the queues of the INI file, and -X excludes some. Messages in other queues stay there."""
    check_taken(scene, arguments, taken)


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq"])
def test_command_line_selects_queues_on_rabbitmq(scene: Scene) -> None:
    check_taken(scene, ["-Q", "one,two", "-X", "two"], {"one"})


def check_taken(scene: Scene, arguments: list[str], taken: set[str]) -> None:
    waiting, queues, marks = 30, ["one", "two", "three"], Marks(scene)
    fill(scene, waiting, *queues)
    with scene.worker(arguments=arguments, worker={"queues": ", ".join(queues)}) as worker:
        wait_until(lambda: marks.count == waiting * len(taken), 15.0, f"all of {taken} have run")
        assert worker.stop() == 0
    assert set(marks.lines()) == taken
    assert {queue: scene.waiting(queue) for queue in queues} == {
        queue: 0 if queue in taken else waiting for queue in queues
    }


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "threads"])
@pytest.mark.parametrize("broker", ["redis", "sqlite"])
def test_idle_worker_wakes_promptly_without_polling(
    pool: str, scene: Scene, marks: Marks, broker: str, told: Told
) -> None:
    """Measures from the call to the task's start. Polling once a second would make the median half a second."""
    count = 30
    with scene.worker(worker={"pool": pool, "concurrency": SLOTS}) as worker:
        for number in range(count):
            scene.send("mark_latency", time.monotonic())
            wait_until(lambda number=number: marks.count == number + 1, 30.0, "the task has run")  # type: ignore[misc]
        spent = cpu_seconds(worker.pid)
        began = time.monotonic()
        wait_until(lambda: time.monotonic() > began + 2.0, 5.0)
        load = (cpu_seconds(worker.pid) - spent) / (time.monotonic() - began)
        assert worker.stop() == 0
    median = statistics.median(float(mark) for mark in marks.lines())
    told(f"{broker}, {pool}: woken within {median * 1e3:.1f} ms (median), idle at {load:.1%} of a core")
    speed.at_most(median, 0.050, "median seconds to wake up")
    speed.at_most(load, 0.15, "share of a core when idle")


@pytest.mark.full
@pytest.mark.parametrize("pool", POOLS)
def test_idle_worker_uses_almost_no_cpu(pool: str, scene: Scene, marks: Marks, broker: str, told: Told) -> None:
    """Under 2% of a core. This measures CPU time, which other processes do not affect."""
    with scene.worker(worker={"pool": pool}) as worker:
        scene.send("mark", "x", count=100)
        wait_until(lambda: marks.count == 100, 30.0, "all have run")
        spent, began = cpu_seconds(worker.pid), time.monotonic()
        wait_until(lambda: time.monotonic() > began + 5.0, 10.0)
        load = (cpu_seconds(worker.pid) - spent) / (time.monotonic() - began)
        assert worker.stop() == 0
    told(f"{broker}, {pool}: idle at {load:.2%} of a core")
    speed.at_most(load, 0.02, "share of a core when idle")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that the process has used so far."""
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)
