"""A greenworker worker serves an ordinary Celery program that does not mention greenworker."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.celery_compat.either_tasks import our_settings
from tests.support.scene import OpenScene
from tests.support.worker import REPOSITORY

PROGRAM = REPOSITORY / "tests/support/celery_compat/celery_client_program.py"
COUNT = 1_000
KINDS = 7


@pytest.mark.full
@pytest.mark.parametrize("broker", [pytest.param("rabbitmq", marks=pytest.mark.full), "redis"])
def test_a_celery_program_gets_all_its_results(broker: str, open_scene: OpenScene) -> None:
    """The program checks its own results. This test counts how often each task ran."""
    scene = open_scene(broker, results="redis", **our_settings())
    with scene.worker():
        done = run_program(scene.url, scene.results_url)
    assert done.returncode == 0, done.stderr[-2000:]
    assert done.stdout.split()[-1] == f"all={COUNT}"
    assert len(done.stdout.split()) == KINDS + 1
    runs = [(line["id"], line["retries"]) for line in scene.journal.lines()]
    assert len(runs) == len(set(runs)), "a task ran twice"


def test_program_does_not_mention_greenworker() -> None:
    assert "greenworker" not in PROGRAM.read_text()


def run_program(broker_url: str, results_url: str) -> subprocess.CompletedProcess[str]:
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return subprocess.run(
        [sys.executable, PROGRAM, str(COUNT)],
        env={**environ, "BROKER_URL": broker_url, "RESULT_BACKEND": results_url},
        capture_output=True,
        text=True,
        timeout=55,
        check=False,
    )
