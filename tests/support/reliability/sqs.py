"""Guarantees on SQS, which moto imitates. Each public function tests the row of the same name."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator

from tests.support import speed
from tests.support.journal import Journal
from tests.support.programs import load_program
from tests.support.reliability.trial import Figures, Tally, Trial
from tests.support.servers.moto_server import moto_server, sqs_environment
from tests.support.worker import Worker

VISIBILITY_TIMEOUT = 5.0  # as in the project
POLL_DURATION = 10.0  # kombu's default


class Sqs:
    """Starts workers and sends tasks in the namespace that ``launcher`` enters."""

    def __init__(self, trial: Trial, launcher: tuple[str, ...], environ: dict[str, str]) -> None:
        self._trial, self._environ = trial, environ
        self._enter = launcher

    def worker(self, name: str, *arguments: str) -> Worker:
        arguments = ("-P", self._trial.pool, "-Q", "celery,empty,unused", *arguments)
        folder, environ = self._trial.folder, self._environ
        return Worker(folder, app="project", arguments=arguments, environ=environ, launcher=self._enter, name=name)

    def send(self, kind: str, count: int, seconds: float) -> list[str]:
        command = [*self._enter, sys.executable, "project.py", kind, str(count), str(seconds)]
        subprocess.run(command, cwd=self._trial.folder, env=self._environ, check=True, timeout=120.0)
        return [f"{kind}{number}" for number in range(count)]


@contextlib.contextmanager
def _moto(trial: Trial) -> Iterator[Sqs]:
    journal = Journal(trial.folder / "journal")
    trial.tally = Tally(journal.path)
    (trial.folder / "project.py").write_text(load_program("sqs/project"))
    with moto_server(trial.folder) as launcher:
        yield Sqs(trial, launcher, sqs_environment(trial.folder, journal.environ))


def empty_sqs_queues(trial: Trial) -> Figures:
    with _moto(trial) as sqs:
        count = len(sqs.send("early", 100, 0.0))
        with sqs.worker("worker") as worker:
            trial.wait_for_count("ended", count, 4 * POLL_DURATION)
            assert worker.stop() == 0
    begins = trial.tally.begins_after(0.0)
    assert trial.extra_runs == {}
    speed.at_most(begins[-1] - begins[0], trial.promised(POLL_DURATION), "seconds from the first to the last")
    return {"tasks": count, "s from the first to the last": begins[-1] - begins[0], "run twice": 0}


def outlasted_visibility_timeout(trial: Trial) -> Figures:
    seconds = 3 * VISIBILITY_TIMEOUT
    with _moto(trial) as sqs, sqs.worker("one", "-c", "1") as one:
        sqs.send("late", 2, seconds)  # one runs, the other is prefetched
        trial.wait_for_count("begun", 1)
        with sqs.worker("two") as two:
            assert one.stop(timeout=seconds + 30.0) == 0
            trial.wait_for_count("ended", 2)
            assert two.stop() == 0
    assert trial.extra_runs == {}
    return {"run twice": 0, "visibility timeouts that a task lasted": seconds / VISIBILITY_TIMEOUT}
