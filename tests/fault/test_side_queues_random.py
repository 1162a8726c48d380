"""Random sequences of what operators do to a deployment with limits. No task may get out of sight."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from greenworker.app.remote.survey import survey
from greenworker.errors import EXIT_OK
from tests.support.polling import wait_until
from tests.support.scene import BROKERS
from tests.support.scheduling.side_queues import FAST, HOURLY, PATTERN, TASK, LimitedScene

ROUNDS = 3  # each has all steps, in random order
LIMITS = [
    HOURLY,
    {**HOURLY, "shared": "yes"},
    {**HOURLY, "pause_after": "5 failures in 1m"},
    {"rate_limit": "1/h per header region"},
    {"max_running": "1 per argument account"},
    {},
]


class Operator:
    """Each public method but ``check`` is a step."""

    def __init__(self, scene: LimitedScene, chance: random.Random) -> None:
        self.sent = 0
        self.limit = HOURLY
        self._scene = scene
        self._chance = chance
        self._is_paused = False

    def send(self) -> None:
        for _ in range(3):
            count = self._chance.randint(5, 30)
            account = self._chance.choice("abcde")
            self._scene.send(TASK, account, 0.01, count=count, priority=self._chance.choice([0, 5]))
            self.sent += count

    def pause_or_resume(self) -> None:
        self._scene.control("resume_task" if self._is_paused else "pause_task", PATTERN)
        self._is_paused = not self._is_paused

    def edit_limit(self) -> None:
        """Roll the change out, so that workers with both limits run for a while."""
        old = [worker for worker in self._scene.workers if worker.alive]
        self.limit = self._chance.choice(LIMITS)
        self._scene.start_with(self.limit)
        self.send()
        for worker in old:
            assert worker.stop() == EXIT_OK

    def restart(self) -> None:
        self._stop()
        if self._chance.random() < 0.5:
            self.empty_limit_store()
        self.check()
        for _ in range(self._chance.randint(1, 2)):
            self._scene.start_with(self.limit)

    def empty_limit_store(self) -> None:
        if self._scene.has_separate_store:
            self._scene.empty_limit_store()

    def unpark(self) -> None:
        self._stop()
        self._scene.command("unpark")
        wait_until(lambda: self._scene.finished() + self._scene.waiting() == self.sent, state=self._scene.state)
        self._scene.start_with(self.limit)

    def check(self) -> None:
        """Wait until every task has run or is counted."""
        scene = self._scene
        wait_until(lambda: scene.finished() + scene.counted() == self.sent, 45.0, f"{self.sent} tasks", scene.state)

    def _stop(self) -> None:
        for worker in self._scene.workers:
            if worker.alive:
                assert worker.stop() == EXIT_OK


@pytest.mark.environment("seed")
@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("kind", [*BROKERS, "quorum"])
def test_every_task_is_counted_until_it_runs(
    kind: str, seed: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    chance = random.Random(f"{kind} {seed}")
    steps = ["send", "send", "pause_or_resume", "edit_limit", "restart", "empty_limit_store", "unpark"]
    with LimitedScene(tmp_path, request, kind) as scene:
        operator = Operator(scene, chance)
        scene.start_with(operator.limit)
        for _ in range(ROUNDS):
            for step in chance.sample(steps, len(steps)):
                print(step, operator.limit)
                getattr(operator, step)()
                operator.check()
        scene.control("resume_task", PATTERN)
        operator.limit = chance.choice([FAST, {}])
        operator.restart()
        scene.wait_finished(operator.sent)
        assert not survey(scene.client, nodes=False).side_queues
        assert not [worker.output for worker in scene.workers if "Traceback" in worker.output]
