"""Limits under load: four workers share one rate limit, and one tenant's backlog does not delay others."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import BROKERS
from tests.support.scheduling.limits import LimitScene, open_limit_scene
from tests.support.task_modules.limited_tasks import RATE

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

Told = Callable[[str], None]


@pytest.fixture
def told(capsys: pytest.CaptureFixture[str]) -> Told:
    """A function that prints a measurement, bypassing pytest's capture."""

    def tell(text: str) -> None:
        with capsys.disabled():
            print(f"\n{text}", end="", flush=True)

    return tell


def percentile(values: list[float], part: float) -> float:
    return sorted(values)[int(len(values) * part)]


@pytest.mark.parametrize("broker", BROKERS)
def test_four_workers_share_one_rate_limit(
    broker: str, request: pytest.FixtureRequest, tmp_path: Path, told: Told
) -> None:
    """Their combined rate is within 2 % of the limit, and tasks without a limit are not delayed."""
    seconds = 20
    with open_limit_scene(broker, tmp_path, request, workers=4) as scene:
        idle = waits_of_free_tasks(scene, 500)
        sent_at = time.time()
        scene.app.bulk(("limits.steady",) for _ in range(RATE * (seconds + 10)))
        wait_until(lambda: len(scene.lines(task="limits.steady")) > RATE, 30.0, "it has begun")
        busy = waits_of_free_tasks(scene, 1_500)
        at = sorted(line["at"] for line in scene.lines(task="limits.steady"))
        wait_until(lambda: time.time() > at[0] + seconds + 1.5, seconds + 5.0, "all of the time is over")
        at = sorted(line["at"] for line in scene.lines(task="limits.steady"))
        measured = sum(at[0] + 1 <= moment < at[0] + 1 + seconds for moment in at) / seconds
        told(
            f"{broker}: {measured:.2f} a second of {RATE}; others' p99 wait {percentile(idle, 0.99) * 1e3:.1f} ms, "
            f"{percentile(busy, 0.99) * 1e3:.1f} ms beside it"
        )
        assert len(at) / (at[-1] - sent_at) <= RATE * 1.02  # a stall can only lower this
        assert measured < RATE * 1.1, "more than a stall can shift into the measured time"
        speed.at_most(abs(measured / RATE - 1), 0.02, "relative error of the rate")
        speed.at_most(percentile(busy, 0.99), 2 * max(percentile(idle, 0.99), 0.01), "p99 of the others' wait")


def waits_of_free_tasks(scene: LimitScene, count: int) -> list[float]:
    """Send ``count`` tasks without a limit one by one, and return how long each waited."""
    before = len(scene.lines(task="limits.free"))
    for _ in range(count):
        scene.app.send_task("limits.free", (time.time(),))
        time.sleep(0.01)  # the arrival interval
    wait_until(lambda: len(scene.lines(task="limits.free")) == before + count, 10.0, "all have run")
    return [line["waited"] for line in scene.lines(task="limits.free")][before:]


@pytest.mark.environment("workers")
@pytest.mark.scale
@pytest.mark.parametrize(("broker", "workers"), [*((broker, 4) for broker in BROKERS), ("redis", 1)])
def test_backlog_of_one_tenant_does_not_delay_another(
    broker: str, workers: int, request: pytest.FixtureRequest, tmp_path: Path, told: Told
) -> None:
    """With 15,000 tasks of one tenant ahead in the queue, another tenant's tasks wait about as long as when idle."""
    with open_limit_scene(broker, tmp_path, request, workers=workers) as scene:
        waits_of_small_tenant(scene, 20)
        idle = waits_of_small_tenant(scene, 400)
        for worker in scene.workers:
            worker.send(signal.SIGSTOP)
        scene.send_for("large", range(15_000), 0.03)
        for worker in scene.workers:
            worker.send(signal.SIGCONT)
        busy = waits_of_small_tenant(scene, 2_000)
        assert not scene.lines(tenant="large", number=14_999), "its backlog was over before"
        late = sum(wait > 0.1 for wait in busy) * PACE
        told(
            f"{broker}, {workers} workers: p95 wait {percentile(idle, 0.95) * 1e3:.1f} ms idle, "
            f"{percentile(busy, 0.95) * 1e3:.1f} ms beside a backlog; {late:.1f} s until that was out of the way"
        )
        speed.at_most(percentile(busy, 0.95), 2 * max(percentile(idle, 0.95), 0.01), "p95 of the small tenant's wait")


PACE = 0.07  # seconds between the small tenant's tasks


def waits_of_small_tenant(scene: LimitScene, count: int) -> list[float]:
    before = len(scene.lines(tenant="small", begins=True))
    for number in range(count):
        scene.app.send_task("limits.for_tenant", ("small", number, 0.01, time.time()), headers={"tenant": "small"})
        time.sleep(PACE)
    wait_until(lambda: len(scene.lines(tenant="small", begins=False)) == before + count, 60.0, "all have run")
    return [line["waited"] for line in scene.lines(tenant="small", begins=True)][before:]
