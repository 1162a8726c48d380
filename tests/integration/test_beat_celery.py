"""The periodic tasks of a Celery project, with workers that have -B and with ``greenworker beat``."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.support.polling import wait_until
from tests.support.programs import fill, load_program
from tests.support.worker import Worker, run

PROJECT = load_program("beat_celery/project")
FILE = {"task": "project.note", "schedule": "every 1s", "args": '["file"]'}


@pytest.mark.parametrize("broker", [pytest.param("rabbitmq", marks=pytest.mark.full), "redis"])
def test_two_workers_run_each_due_time_once(broker: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    files = {"project.py": fill(PROJECT, url=request.getfixturevalue(f"{broker}_url"))}
    workers = [
        Worker(tmp_path, app="project", ini={"beat file": FILE}, files=files, arguments=["-B"], name=name)
        for name in ("one", "two")
    ]

    def runs() -> list[tuple[str, str]]:
        return [ran for worker in workers for ran in re.findall(r"^ran (.+) (\S+)$", worker.output, re.MULTILINE)]

    for worker in workers:
        worker.launch()
    with workers[0], workers[1]:
        wait_until(
            lambda: min(Counter(word for word, _ in runs())[word] for word in ("entry", "file", "code")) >= 2, 30.0
        )
    counts = Counter(word for word, _ in runs())
    assert max(Counter(runs()).values()) == 1
    assert set(counts) == {"entry", "file", "code", "fast"}
    assert counts["fast"] >= 2 * counts["entry"] - 1
    assert sum("this node sends" in worker.output for worker in workers) >= 1


def test_a_scheduler_that_cannot_be_imported_is_refused(tmp_path: Path) -> None:
    source = fill(PROJECT, url="amqp://broker.invalid") + '\napp.conf.beat_scheduler = "shop.Scheduler"\n'
    (tmp_path / "project.py").write_text(source)
    refused = run(tmp_path, "beat", "-A", "project")
    assert refused.returncode == 78
    assert "beat_scheduler of project: expected an installed scheduler class" in refused.stderr
    assert "No module named 'shop'" in refused.stderr
