"""The worker, each reload and the other commands get the directory and the variables that the INI file names."""

import json
import os
import signal
from pathlib import Path

import psutil
import pytest

from greenworker.errors import EXIT_CONFIG
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.worker import Worker, run

pytestmark = pytest.mark.full

TIMEOUT = 60.0
PROJECT = """\
import os
from celery import Celery

import on_pythonpath

url = os.environ.get("SHOP_BROKER", "redis://127.0.0.1:1/0")
app = Celery(broker=url, backend=url)


@app.task(name="variables")
def variables():
    return [os.environ.get(name) for name in ("KEY", "OLD", "OUTER")]
"""


@pytest.mark.parametrize("isolation", ["process", "green"])
@pytest.mark.parametrize("processes", [[], ["--processes", "2"]], ids=["single", "supervised"])
def test_a_reload_and_a_command_read_the_file(open_scene: OpenScene, processes: list[str], isolation: str) -> None:
    scene = open_scene("redis")
    file = scene.folder / "shop.env"
    # Python replaces this LC_CTYPE as it starts, which must not make the process start again and again.
    fixed = f"SHOP_BROKER={scene.url}\nPYTHONPATH={scene.folder / 'lib'}\nLC_CTYPE=C\n"
    file.write_text(f"{fixed}KEY=first\nOLD=1\nOUTER=file\n")
    ini = {"worker": {"app": "proj", "directory": scene.folder / "project", "environment_file": file}}
    files = {"project/proj.py": PROJECT, "lib/on_pythonpath.py": ""}
    arguments = [*processes, "--isolation", isolation]

    def variables() -> list[str | None]:
        done = run(scene.folder, "call", "-C", "worker.ini", "variables", "--wait", "--timeout", "40")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    with Worker(scene.folder, ini=ini, files=files, arguments=arguments, environ={"OUTER": "shell"}) as worker:
        assert variables() == ["first", "1", "file"]
        old = psutil.Process(worker.pid).children()
        file.write_text(f"{fixed}KEY=second\n")
        assert run(scene.folder, "reload", "-C", "worker.ini").returncode == 0
        wait_until(lambda: variables() == ["second", None, "shell"], TIMEOUT)
        wait_until(lambda: not processes or not any(each.is_running() for each in old), TIMEOUT)
        file.write_text(f"{fixed}KEY='third\n")
        worker.send(signal.SIGHUP)
        worker.wait_for_line(r"shop\.env:4: expected NAME=VALUE", TIMEOUT)
        file.write_text(fixed)
        assert variables() == ["second", None, "shell"]


@pytest.mark.parametrize("command", ["check-config", "worker"])
@pytest.mark.parametrize(("key", "value"), [("directory", "/missing"), ("user", "missing")])
def test_a_missing_directory_or_user_is_an_invalid_setting(tmp_path: Path, key: str, value: str, command: str) -> None:
    if key == "user" and os.geteuid() != 0:
        pytest.skip("only root changes its user")
    (tmp_path / "shop.ini").write_text(f"[worker]\napp = proj\n{key} = {value}")
    done = run(tmp_path, command, "-C", "shop.ini")
    assert done.returncode == EXIT_CONFIG, done.stderr
    assert f"[worker] {key}: expected" in done.stderr
