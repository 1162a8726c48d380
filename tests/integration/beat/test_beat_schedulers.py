"""Beat with a Celery project's own scheduler class, with the flags of ``celery beat``, and with Sentry's check-ins."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.beat import LEADS, STANDS_BY, BeatNode, take_headers
from tests.support.celery_compat.celery_client import celery_client
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, environment

TIMEOUT = 30.0
INI = {"beat": {"lease_timeout": "3s"}}


def project(folder: Path, name: str, url: str) -> dict[str, Any]:
    """Write the project to ``folder``, and return the arguments for a Worker or BeatNode that serves it."""
    (folder / "project.py").write_text(load_program(f"beat_schedulers/{name}_project"))
    environ = {"BROKER": url}
    if name == "django":
        command = [sys.executable, "project.py"]
        subprocess.run(command, cwd=folder, env=environment(folder, environ), check=True, timeout=TIMEOUT)
    return {"app": "project", "environ": environ, "start_timeout": TIMEOUT}


def add_hourly_entry(url: str) -> None:
    with celery_client(url) as client:
        client.send_task("add_entry", ["stored", 1])


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "flags"), [("django", ["--scheduler", "django"]), pytest.param("redbeat", [], marks=pytest.mark.full)]
)
def test_worker_sends_entries_of_custom_scheduler(name: str, flags: list[str], tmp_path: Path, redis_url: str) -> None:
    with Worker(tmp_path, arguments=["-B", "--max-interval=1", *flags], **project(tmp_path, name, redis_url)) as worker:
        worker.wait_for_line("^ran code", TIMEOUT)
        add_hourly_entry(redis_url)
        worker.wait_for_line("^ran stored", TIMEOUT)
        assert worker.stop() == 0
    assert "ERROR" not in worker.output


@pytest.mark.full
def test_scheduled_chains_and_groups_run(tmp_path: Path, redis_url: str) -> None:
    with Worker(tmp_path, arguments=["-B", "-Q", "words"], **project(tmp_path, "workflows", redis_url)) as worker:
        for text in ("first", "first second", "left", "right"):
            worker.wait_for_line(rf"said {text}\.", TIMEOUT)
    assert "ERROR" not in worker.output


@pytest.mark.full
def test_embedded_beat_can_use_a_database_that_was_used_at_import(tmp_path: Path, redis_url: str) -> None:
    files = {"project.py": load_program("beat_schedulers/django_project")}
    with Worker(tmp_path, app="project", files=files, environ={"BROKER": redis_url}, arguments=["-B"]) as worker:
        worker.wait_for_line("^ran code", TIMEOUT)
        assert "DatabaseError" not in worker.output
        assert "beat has selected 1" in worker.output


@pytest.mark.full
@pytest.mark.parametrize("name", ["django", "redbeat"])
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_one_node_runs_the_scheduler_and_another_takes_over(
    name: str, broker: str, tmp_path: Path, redis_url: str, request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(f"{broker}_url")
    flags = ["-B", "--max-interval=1", *(["--scheduler", "django"] if name == "django" else [])]
    served = project(tmp_path, name, url)
    served["environ"]["REDIS"] = redis_url
    first, second = (Worker(tmp_path, name=each, ini=INI, arguments=flags, **served) for each in ("one", "two"))
    with first:
        first.wait_for_line(LEADS, TIMEOUT)
        add_hourly_entry(url)
        first.wait_for_line("^ran stored", TIMEOUT)
        with second:
            second.wait_for_line(STANDS_BY, TIMEOUT)
            assert "Beat: starting" not in second.output
            first.kill() if name == "django" else first.stop()  # a killed RedBeat keeps its own lock for a while
            second.wait_for_line("Sending due task code", TIMEOUT, count=2)
            assert "Sending due task stored" not in second.output


@pytest.mark.full
def test_beat_takes_the_flags_of_celery_beat(tmp_path: Path, redis_url: str) -> None:
    (tmp_path / "run").mkdir()
    flags = "-S redbeat:RedBeatScheduler -s state --max-interval 1 -l info --workdir run --pidfile beat.pid -f beat.log"
    more = ["--umask", "077", "-q", "--enable-remote-control"]
    beat = BeatNode(tmp_path, arguments=[*flags.split(), *more], **project(tmp_path, "redbeat", redis_url))
    beat.launch()
    with beat:
        wait_until(lambda: take_headers(redis_url), TIMEOUT, state=lambda: beat.output)
        assert (tmp_path / "run/beat.pid").read_text() == f"{beat.pid}\n"
        assert beat.stop() == 0
    assert "--enable-remote-control has no effect" in beat.output
    assert LEADS in (tmp_path / "run/beat.log").read_text()
    assert not (tmp_path / "run/beat.pid").exists()


@pytest.mark.full
def test_sentry_gets_cron_check_ins(tmp_path: Path, redis_url: str) -> None:
    with Worker(tmp_path, arguments=["-B"], **project(tmp_path, "sentry", redis_url)) as worker:
        check_in = worker.wait_for_line("^check-in report in_progress", TIMEOUT).split()[-1]
        worker.wait_for_line(f"^check-in report ok {check_in}", TIMEOUT)


@pytest.mark.full
def test_sentry_can_be_set_up_in_beat_init(tmp_path: Path, redis_url: str) -> None:
    with BeatNode(tmp_path, arguments=["--pidfile="], **project(tmp_path, "sentry", redis_url)) as beat:
        beat.wait_for_line("^check-in report in_progress", TIMEOUT)


@pytest.mark.full
def test_custom_sync_is_called_no_more_often_than_by_celery(tmp_path: Path, redis_url: str) -> None:
    with BeatNode(tmp_path, **project(tmp_path, "reloading", redis_url)) as beat:
        beat.wait_for_line("Sending due task often", TIMEOUT, count=5)
        assert beat.output.count("synced") == 1
