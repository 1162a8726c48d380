"""Installing into a project with older pins leaves them alone if it can, and gives versions that work together."""

from __future__ import annotations

import configparser
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import load_program
from tests.support.worker import REPOSITORY, Worker

PINS = ("celery==5.4.0", "redis==5.0.8")


def requirements(*extras: str) -> list[str]:
    setup = configparser.ConfigParser()
    setup.read(REPOSITORY / "setup.cfg")
    lists = [setup["options"]["install_requires"], *(setup["options.extras_require"][extra] for extra in extras)]
    return "\n".join(lists).split()


def pip(folder: Path, *arguments: str) -> str:
    """Run pip for the virtual environment in ``folder``, which is created on first use, and return its output."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True, timeout=60)
    command = [sys.executable, "-m", "pip", "--python", str(folder / "venv"), *arguments]
    return subprocess.check_output(command, text=True, timeout=300)


def check_project(folder: Path, celery_version: str, broker: str, backend: str) -> None:
    python = str(folder / "venv" / "bin" / "python")
    environ = {"PYTHONPATH": f"{folder}:{REPOSITORY}", "BROKER": broker, "BACKEND": backend}
    files = {"proj.py": load_program("celery_versions/project")}
    launcher = ["sh", "-c", 'shift; exec "$0" "$@"', python]  # in place of this Python
    with Worker(folder, app="proj", files=files, environ=environ, launcher=launcher, start_timeout=90) as worker:
        client = [python, "-c", load_program("celery_versions/client")]
        done = subprocess.run(client, env=os.environ | environ, capture_output=True, text=True, timeout=90, check=False)
    assert done.stdout.splitlines()[:4] == [celery_version, "6", "12", "2"], done.stderr
    assert "Cannot adapt" not in worker.output


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "wanted",
    [requirements("celery", "redis"), [*requirements("celery", "redis"), *PINS], [*requirements(), "kombu==5.5.*"]],
    ids=["extras alone", "extras with the pins", "as the guide says"],
)
def test_a_project_with_celery_5_4_and_redis_5(wanted: list[str], tmp_path: Path, redis_url: str) -> None:
    pip(tmp_path, "install", "--no-compile", *PINS, "kombu==5.4.2")
    pip(tmp_path, "install", "--no-compile", *wanted)
    check_project(tmp_path, "5.4.0", redis_url, redis_url)


@pytest.mark.full
@pytest.mark.timeout(900)
def test_a_projects_lock_is_left_alone(tmp_path: Path) -> None:
    pip(tmp_path, "install", "--no-compile", "celery==5.5.2", "kombu==5.5.3", "amqp==5.3.1", "redis==4.6.0")
    locked = set(pip(tmp_path, "freeze").split())
    pip(tmp_path, "install", "--no-compile", *requirements())
    assert locked <= set(pip(tmp_path, "freeze").split())


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.skipif(sys.version_info >= (3, 13), reason="the oldest gevent and greenlet predate this Python")
def test_the_oldest_allowed_versions_work(tmp_path: Path, redis_url: str, rabbitmq_url: str) -> None:
    oldest = [re.sub(r">=([\d.]+).*", r"==\1", each) for each in requirements("celery", "redis")]
    pip(tmp_path, "install", "--no-compile", *oldest, "sqlalchemy")
    check_project(tmp_path, "5.3.0", redis_url, redis_url)
    check_project(tmp_path, "5.3.0", rabbitmq_url, f"db+sqlite:///{tmp_path}/results.sqlite")
    multi = [tmp_path / "venv/bin/python", "-m", "greenworker", "multi", "start", "one@host"]
    done = subprocess.run(multi, cwd=REPOSITORY, capture_output=True, text=True, timeout=60, check=False)
    assert "greenworker worker --detach -n one@host" in done.stderr
