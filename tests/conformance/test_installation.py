"""Installing the extras into a project with older pins gives versions that work together."""

from __future__ import annotations

import configparser
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import load_program
from tests.support.worker import REPOSITORY, Worker

PINS = ("celery==5.4.0", "redis==5.0.8")


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("repeated_pins", [(), PINS], ids=["alone", "with the pins"])
def test_a_project_with_celery_5_4_and_redis_5(repeated_pins: tuple[str, ...], tmp_path: Path, redis_url: str) -> None:
    setup = configparser.ConfigParser()
    setup.read(REPOSITORY / "setup.cfg")
    extras = setup["options.extras_require"]
    wanted = "\n".join([setup["options"]["install_requires"], extras["celery"], extras["redis"]]).split()
    python = str(tmp_path / "venv" / "bin" / "python")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True, timeout=60)
    pip = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile"]
    subprocess.run([*pip, *PINS, "kombu==5.4.2"], check=True, timeout=300)
    subprocess.run([*pip, *wanted, *repeated_pins], check=True, timeout=300)

    environ = {"PYTHONPATH": f"{tmp_path}:{REPOSITORY}", "BROKER": redis_url, "BACKEND": redis_url}
    files = {"proj.py": load_program("celery_versions/project")}
    launcher = ["sh", "-c", 'shift; exec "$0" "$@"', python]  # in place of this Python
    with Worker(tmp_path, app="proj", files=files, environ=environ, launcher=launcher, start_timeout=90):
        client = [python, "-c", load_program("celery_versions/client")]
        done = subprocess.run(client, env=os.environ | environ, capture_output=True, text=True, timeout=90, check=False)
    assert done.stdout.splitlines()[:4] == ["5.4.0", "6", "12", "2"], done.stderr
