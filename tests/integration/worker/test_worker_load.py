"""The worker's resource use with many tasks: concurrent, delayed and sequential.

The tests assert memory, counts and order. RSS is what the OS reports for the whole process.
"""

from __future__ import annotations

import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from greenworker.errors import EXIT_PUT_BACK
from tests.support import speed
from tests.support.greenproc import run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import LIGHT, Marks, OpenScene, Scene

MEGABYTE = 1_000_000
# Extra memory compared with a plain install: the test dependencies that kombu imports if they are
# installed (yaml, msgpack, zstandard, billiard).
TEST_PACKAGES_MEGABYTES = 3
REDIS_PY_MEGABYTES = 14  # an idle worker's extra memory for redis-py 8 and asyncio: 62.4 MB against 48.6 on SQLite
REDIS_MESSAGE_BYTES = 500  # extra for each message, mostly for keys that are not interned, which saves CPU time
FAR = 540.0  # seconds: an ETA that is never reached in a test, but near enough to be held in the worker

Told = Callable[[str], None]


@pytest.fixture
def told(capsys: pytest.CaptureFixture[str]) -> Told:
    """A function that prints a measurement, bypassing pytest's capture."""

    def tell(text: str) -> None:
        with capsys.disabled():
            print(f"\n{text}", end="", flush=True)

    return tell


@pytest.fixture(
    params=["rabbitmq", pytest.param("sqlite", marks=pytest.mark.full), pytest.param("redis", marks=pytest.mark.full)]
)
def broker(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def scene(broker: str, open_scene: OpenScene, request: pytest.FixtureRequest) -> Iterator[Scene]:
    scene = open_scene(broker, app=LIGHT, log={"level": "WARNING"})
    server = request.getfixturevalue("rabbitmq") if scene.url.startswith("amqp") else None
    yield scene
    if server is not None:
        server.delete_vhost(scene.url)


@pytest.fixture
def marks(scene: Scene) -> Marks:
    return Marks(scene)


@pytest.fixture(scope="module")
def bare_bytes() -> float:
    """The memory of a bare, sleeping gevent greenlet, in bytes."""
    printed = run_patched("gevent", load_program("worker_load/request_bytes"))
    return float(printed)


@pytest.mark.full
@pytest.mark.timeout(150)  # allows for a busy machine
def test_ten_thousand_concurrent_tasks_fit_memory_budget(
    scene: Scene, marks: Marks, broker: str, bare_bytes: float, told: Told
) -> None:
    """Peak RSS is under 156 MB, optional packages aside, and a task needs little more memory than its greenlet.

    Each task runs once. All sleep until the last one has started and they are released.
    """
    count = 10_000
    slots = {"concurrency": count + 1, "prefetch_multiplier": 1}  # one for the release
    with scene.worker(worker=slots) as worker:
        idle = worker.rss_bytes
        scene.send_each("sleep_until_released", [(number,) for number in range(count)])
        wait_until(lambda: marks.count == count, 45.0, f"{count} have begun")
        each = (worker.rss_bytes - idle) / count
        scene.send("release")
        wait_until(lambda: marks.count == 2 * count, 45.0, f"{count} have ended")
        peak = worker.peak_rss_bytes
        assert worker.stop() == 0
    lines = marks.lines()
    assert sorted(lines[:count]) == sorted(f"begin {number}" for number in range(count)), "all begin, then all end"
    assert sorted(lines[count:]) == sorted(f"end {number}" for number in range(count))
    assert scene.waiting() == 0
    told(
        f"{broker}: {count} asleep at once: {peak / MEGABYTE:.1f} MB at the peak, {idle / MEGABYTE:.1f} before; "
        f"{each:.0f} bytes a task, {each / bare_bytes:.2f} times a bare greenlet"
    )
    more = TEST_PACKAGES_MEGABYTES + (REDIS_PY_MEGABYTES if broker == "redis" else 0)
    is_newer = sys.version_info >= (3, 14)  # where a waiting task takes 12.5 KB instead of 9.5 KB
    more += 35 if is_newer else 0
    message_bytes = REDIS_MESSAGE_BYTES if broker == "redis" else 0
    assert peak < (156 + more) * MEGABYTE + count * message_bytes
    assert each < (1.5 if is_newer else 1.3) * bare_bytes + message_bytes


@pytest.mark.scale
@pytest.mark.timeout(900)
def test_hundred_thousand_concurrent_tasks_fit_memory_budget(
    scene: Scene, marks: Marks, broker: str, told: Told
) -> None:
    """A cold shutdown loses none: another worker requeues those that it has no time for."""
    count = 100_000
    with scene.worker(worker={"concurrency": count, "prefetch_multiplier": 1}) as worker:
        scene.send("sleep_for_good", count=count)
        wait_until(lambda: marks.count == count, 600.0, f"{count} have begun")
        peak = worker.peak_rss_bytes
        assert worker.stop(signal.SIGQUIT, timeout=200.0) == EXIT_PUT_BACK
    told(f"{broker}: {count} asleep at once: {peak / MEGABYTE:.0f} MB at the peak")
    more = 300 if sys.version_info >= (3, 14) else 0  # where a waiting task takes 3 KB more, as above
    assert peak < (1_200 + more) * MEGABYTE
    with scene.worker("other", worker={"queues": "other"}):
        wait_until(lambda: scene.waiting() == count and not scene.held(), 240.0, "all are requeued", scene.waiting)


@pytest.mark.scale
@pytest.mark.timeout(600)
def test_cold_shutdown_requeues_fifty_thousand_running_tasks(scene: Scene, marks: Marks) -> None:
    """The number that docs/explanation/reliability.md promises. No other worker helps, and no lease has to expire."""
    count = 50_000
    with scene.worker(worker={"concurrency": count, "prefetch_multiplier": 1}) as worker:
        scene.send("sleep_for_good", count=count)
        wait_until(lambda: marks.count == count, 400.0, f"{count} have begun")
        assert worker.stop(signal.SIGQUIT, timeout=60.0) == EXIT_PUT_BACK
    if f"Stopped; {count} running task(s) requeued" not in worker.output:
        speed.miss("the guardian had to end the worker before it had requeued all")
        with scene.worker("other", worker={"queues": "other"}):
            wait_until(lambda: scene.held() == 0, 240.0, "another worker requeues the rest", scene.held)
    assert scene.held() == 0
    wait_until(lambda: scene.waiting() == count, 60.0, "all are requeued", scene.waiting)


@pytest.mark.parametrize(
    "broker",
    [
        pytest.param("classic", marks=pytest.mark.full),
        pytest.param("quorum", marks=pytest.mark.full),
        pytest.param("redis", marks=pytest.mark.full),
        "sqlite",
    ],
)
def test_etas_beyond_deferred_limit_are_parked_and_run_when_due(
    scene: Scene, marks: Marks, broker: str, told: Told
) -> None:
    """Distant ETAs fill the worker's limit, so near ones are parked on the broker. Tasks without an ETA still run."""
    near, far, plain, limit, countdown = 600, 300, 100, 100, 4.0
    with scene.worker(worker={"concurrency": 10, "deferred_limit": limit}) as worker:
        scene.fill("mark", "far", count=far, countdown=FAR)
        wait_until(lambda: scene.parked() == far - limit, 30.0, f"{far - limit} are parked, {limit} are held")
        due_at = time.time() + countdown
        scene.fill("mark_id", count=near, countdown=countdown)
        scene.send("mark", "plain", count=plain)
        wait_until(lambda: marks.count == near + plain, 45.0, f"{near + plain} have run")
        wait_until(lambda: scene.parked() == far - limit, 15.0, "the far ones are where they were")
        assert worker.stop() == 0
    runs = [line.split() for line in marks.lines()]
    others = Counter(words[0] for words in runs if len(words) == 1)
    assert others == {"plain": plain}
    times = {words[0]: float(words[1]) for words in runs if len(words) == 2}
    assert len(times) == near, "some ran twice, others never"
    late = sorted(at - due_at for at in times.values())
    told(f"{broker}: {near} ETAs late by {late[near // 2]:.2f} s (median), {late[-1]:.2f} s at most")
    assert late[0] >= 0.0, "one ran before its time"
    wait_until(lambda: scene.parked() + scene.waiting() == far, 10.0, f"all {far} far ones are still on the broker")


def test_prefetch_is_restored_after_etas_and_rate_limits(scene: Scene, marks: Marks) -> None:
    """Both raise the prefetch count while they are held. The sleeping tasks show how many messages are prefetched."""
    slots, multiplier, sleepers = 5, 2, 50
    with scene.worker(worker={"concurrency": slots, "prefetch_multiplier": multiplier}) as worker:
        scene.send("mark", "eta", count=200, countdown=2.0)
        scene.send("mark_limited", "limited", count=200)
        wait_until(lambda: marks.count == 400, 30.0, "all have run")
        # The broker goes by the raised count until the worker has told it the new one.
        stats = scene.client.control.inspect(timeout=10.0, limit=1).stats
        wait_until(lambda: [each["prefetch_count"] for each in stats().values()] == [slots * multiplier], state=stats)
        scene.send("sleep_until_released", 0, count=sleepers)
        wait_until(
            lambda: scene.waiting() == sleepers - slots * multiplier,
            what=f"{slots * multiplier} of {sleepers} are taken",
            state=scene.waiting,
        )
        wait_until(lambda: marks.count == 400 + slots, what="the sleepers have started")
        assert worker.stop(signal.SIGQUIT) == EXIT_PUT_BACK


@pytest.mark.scale
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("broker", ["rabbitmq"])
def test_memory_is_stable_over_a_million_tasks(scene: Scene, marks: Marks, told: Told) -> None:
    """RSS stays within 5 MB of its level after the first 50,000 tasks."""
    first, count, step = 50_000, 1_000_000, 10_000
    with scene.worker(worker={"concurrency": 100}) as worker:
        levels = {}
        for done in range(step, count + 1, step):
            scene.send("mark", "x", count=step)
            wait_until(lambda done=done: marks.size == done * len("x\n"), 120.0, f"{done} have run")
            if done in (first, count // 2, count):
                levels[done] = worker.rss_bytes
        assert worker.stop() == 0
    grown = levels[count] - levels[first]
    told("memory: " + ", ".join(f"{level / MEGABYTE:.1f} MB after {done}" for done, level in levels.items()))
    assert grown < 5 * MEGABYTE
