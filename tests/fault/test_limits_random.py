"""Workers start, stop and are killed in any order, while tasks with ``max_running`` fail, retry and are late."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from greenworker.broker.limits.store import PermitClaim
from tests.support.polling import wait_until
from tests.support.scheduling.limits import LimitScene, Line, open_limit_scene, peak_concurrency

TASK = "limits.troubled"
TENANTS = ("large", "small")
TROUBLES = (*["none"] * 8, "fail", "retry", "requeue", "late")
STEPS = 10


@pytest.mark.environment("seed")
@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("broker", ["rabbitmq", "sqlite", "redis"])
def test_all_tasks_run_and_max_running_is_never_exceeded(
    broker: str, seed: int, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    chance = random.Random(seed)
    sent = 0
    killed: dict[int, float] = {}  # pid -> time of the kill
    with open_limit_scene(broker, tmp_path, request, workers=2, lease_timeout="3s") as scene:
        for _ in range(STEPS):
            numbers = range(sent, sent := sent + chance.choice([1, 20, 100]))
            send(scene, chance, numbers)
            worker = chance.choice(scene.workers)
            if not worker.alive:
                worker.start()
            elif chance.random() < 0.5:
                worker.stop()
            else:
                pid = worker.pid
                worker.kill()
                killed[pid] = time.time()
        for worker in scene.workers:
            if not worker.alive:
                worker.start()
        wait_until(lambda: len({line["number"] for line in scene.lines(done=True)}) == sent, 40.0, "all have run")
        for tenant in TENANTS:
            wait_until(lambda tenant=tenant: all_is_free(scene, tenant), 20.0, "nothing waits, and no place is taken")
            assert peak_concurrency(with_ends(scene.lines(tenant=tenant), killed)) == 2


def send(scene: LimitScene, chance: random.Random, numbers: Sequence[int]) -> None:
    calls = [(number, chance.choice(TENANTS), chance.choice(TROUBLES)) for number in numbers]
    scene.app.bulk(
        (TASK, (tenant, number, trouble), {}, {"headers": {"tenant": tenant}}) for number, tenant, trouble in calls
    )


def with_ends(lines: Sequence[Line], killed: Mapping[int, float]) -> list[Line]:
    """Add an end, at the time of the kill, for each task that was running in a killed process.

    A number may run twice there at once: RabbitMQ has two copies of a message if its worker is killed between moving it
    to a side queue and the ack.
    """
    running: Counter[int] = Counter()
    for line in lines:
        running[line["pid"]] += 1 if line["begins"] else -1
    ends = [{"begins": False, "at": killed[pid]} for pid in running.elements() if pid in killed]
    return sorted([*lines, *ends], key=lambda line: float(line["at"]))


def all_is_free(scene: LimitScene, tenant: str) -> bool:
    claims = [PermitClaim(scene.side_queue(tenant, TASK), holder, 0.1, permits=2) for holder in ("one", "other")]
    answers = scene.app.limits.acquire(claims)
    return [answer.holder for answer in answers] == ["one", "other"] and not scene.waiting_in_side_queue(tenant, TASK)
