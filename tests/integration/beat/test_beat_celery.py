"""The periodic tasks of a Celery project, with workers that have -B and with ``greenworker beat``."""

from __future__ import annotations

import os
import re
import signal
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from celery import Celery
from celery.beat import PersistentScheduler

from tests.support.beat import LEADS, BeatNode, take_ids
from tests.support.celery_compat.celery_client import celery_client
from tests.support.polling import wait_until
from tests.support.programs import fill, load_program
from tests.support.projects.sites import site_worker
from tests.support.scene import OpenScene
from tests.support.worker import Worker, run

PROJECT = load_program("beat_celery/project")
OWN_SCHEDULE = load_program("beat_celery/own_schedule")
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


@pytest.mark.full
def test_unimportable_scheduler_is_rejected(tmp_path: Path) -> None:
    source = fill(PROJECT, url="amqp://broker.invalid") + '\napp.conf.beat_scheduler = "shop.Scheduler"\n'
    (tmp_path / "project.py").write_text(source)
    refused = run(tmp_path, "beat", "-A", "project")
    assert refused.returncode == 78
    assert "beat_scheduler of project: expected an installed scheduler class" in refused.stderr
    assert "No module named 'shop'" in refused.stderr


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_beat_stays_on_schedule_while_worker_is_blocked(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(f"{broker}_url")
    files = {"project.py": fill(OWN_SCHEDULE, url=url)}
    with Worker(tmp_path, app="project", files=files, arguments=["-B"]) as worker, celery_client(url) as client:
        worker.wait_for_line("^own: Beat: sent tick", 30)
        client.send_task("block")
        worker.wait_for_line("^blocking", 30)
        worker.wait_for_line("^own: Beat: sent tick", 15, count=worker.output.count("own: Beat: sent tick") + 2)
        (tmp_path / "released").touch()
        worker.wait_for_line(r"^own: Task block\S+ succeeded")
        worker.wait_for_line(r"^own: Task block\S+ received")
        worker.wait_for_line("^asked project at import")
        assert worker.stop() == 0
    assert worker.output.count("beat_init") == 1
    assert "Beat's process" not in worker.output


@pytest.mark.full
def test_beat_process_is_restarted_and_exits_with_worker(tmp_path: Path, redis_url: str) -> None:
    files = {"project.py": fill(OWN_SCHEDULE, url=redis_url)}
    ini = {"beat": {"lease_timeout": "2s"}}
    with Worker(tmp_path, app="project", ini=ini, files=files, arguments=["-B"]) as worker:
        worker.wait_for_line(LEADS, 30)
        os.kill(int(worker.wait_for_line("^beat_init").split()[1]), signal.SIGKILL)
        worker.wait_for_line("Beat's process .* ended with exit code -9")
        worker.wait_for_line(f"^own: Beat: {LEADS}", 30, count=2)
        pid = re.findall(r"^beat_init (\d+)", worker.output, re.MULTILINE)[1]
        os.kill(worker.pid, signal.SIGKILL)
        wait_until(lambda: not Path(f"/proc/{pid}").exists())


@pytest.mark.full
def test_beat_polls_custom_schedule_in_real_time_and_uses_project_logging(tmp_path: Path, redis_url: str) -> None:
    with BeatNode(tmp_path, app="project", files={"project.py": fill(OWN_SCHEDULE, url=redis_url)}) as beat:
        beat.wait_for_line("^asked project at import", count=2)
        assert not take_ids(redis_url, "cleanups")
        (tmp_path / "dirty").touch()
        wait_until(lambda: take_ids(redis_url, "cleanups"))
        assert beat.stop() == 0
    assert beat.output.count("asked") < 30
    assert f"own: Beat: {LEADS}" in beat.output
    assert "never be due" not in beat.output


@pytest.mark.full
def test_no_more_than_an_interval_passes_at_the_switch_from_celery_beat(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    interval = timedelta(days=30)
    since_due_time = timedelta(seconds=datetime.now(UTC).timestamp()) % interval
    ages = {"missed": since_due_time + timedelta(seconds=1), "sent": since_due_time / 2, "left behind": 3 * interval}
    entries = {name: {"task": "sites.mark", "args": [name], "schedule": interval.total_seconds()} for name in ages}
    with Celery(set_as_current=False, changes={"beat_schedule": entries}) as celery:
        theirs = PersistentScheduler(celery, schedule_filename=str(scene.folder / "celerybeat-schedule"))
        for name, age in ages.items():
            theirs.schedule[name].last_run_at -= age
        theirs.close()

    entries["tick"] = {"task": "sites.mark", "args": ["tick"], "schedule": 1}
    with site_worker(scene, "-B", settings={"beat_schedule": entries}):
        wait_until(lambda: len(scene.journal.lines()) >= 4)
    assert [line["label"] for line in scene.journal.lines() if line["label"] != "tick"] == ["missed"]
