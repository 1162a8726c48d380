"""Guarantees on SQS, which moto imitates. Each public function tests the row of the same name.

moto, the workers and the client share a network namespace with only a loopback device, so nothing can reach Amazon.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.celery_versions import install
from tests.support.journal import Journal
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.reliability.trial import Figures, Tally, Trial
from tests.support.worker import Worker, environment

VISIBILITY_TIMEOUT = 5.0  # as in the project
POLL_DURATION = 10.0  # kombu's default
UNSHARE = ("unshare", "--map-root-user", "--net")


class Sqs:
    """Starts workers and sends tasks in the namespace of the process ``pid``."""

    def __init__(self, trial: Trial, pid: int, environ: dict[str, str]) -> None:
        self._trial, self._environ = trial, environ
        self._enter = ("nsenter", f"--target={pid}", "--user", "--net", "--preserve-credentials")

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
    if subprocess.run([*UNSHARE, "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("SQS is tested in a network namespace, which unshare and ip cannot make here")
    journal, log = Journal(trial.folder / "journal"), trial.folder / "moto.log"
    trial.tally = Tally(journal.path)
    (trial.folder / "project.py").write_text(load_program("sqs/project"))
    environ = environment(trial.folder, journal.environ)
    environ["PYTHONPATH"] += os.pathsep + str(install("sqs", ["moto[sqs]>=5", "flask-cors"], 300.0))
    environ |= {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy", "AWS_EC2_METADATA_DISABLED": "true"}
    environ |= {"AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull, "no_proxy": "*"}
    command = ["sh", "-c", 'ip link set lo up && exec "$0" -m moto.server -H 127.0.0.1 -p 5000', sys.executable]
    with log.open("wb") as output:
        server = subprocess.Popen(
            [*UNSHARE, "setpriv", "--pdeathsig", "KILL", *command], env=environ, stdout=output, stderr=output
        )
    try:
        wait_until(lambda: "Running on" in log.read_text(), 60.0, "moto listens", log.read_text)
        yield Sqs(trial, server.pid, environ)
    finally:
        server.kill()
        server.wait(10.0)


def empty_sqs_queues(trial: Trial) -> Figures:
    with _moto(trial) as sqs:
        count = len(sqs.send("early", 100, 0.0))
        with sqs.worker("worker") as worker:
            trial.wait_for_count("ended", count, 4 * POLL_DURATION)
            assert worker.stop() == 0
    begins = trial.tally.begins_after(0.0)
    assert trial.extra_runs == {}
    assert begins[-1] - begins[0] < trial.promised(POLL_DURATION)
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
