"""What a developer on macOS or Windows needs works without Linux's interfaces, which ``hide_linux.py`` hides."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path, PureWindowsPath

import pytest

from greenworker.errors import EXIT_OK, EXIT_UNAVAILABLE
from greenworker.settings import urls
from tests.support.programs import PROGRAMS
from tests.support.scene import BROKERS, OpenScene
from tests.support.worker import REPOSITORY, environment

FOLDER = PROGRAMS / "other_systems"
PYTHONPATH = {"PYTHONPATH": f"{FOLDER}:{REPOSITORY}"}

# Windows lacks all that macOS lacks.
pytestmark = [pytest.mark.quick_cases("win32"), pytest.mark.environment("system")]
each_system = pytest.mark.parametrize("system", ["darwin", "win32"])


def run_on(system: str, folder: Path, *arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, FOLDER / "hide_linux.py", system, *arguments]
    env = environment(folder, PYTHONPATH | environ)
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=100, check=False)


@each_system
def test_worker_says_that_it_needs_linux(system: str, tmp_path: Path) -> None:
    done = run_on(system, tmp_path, "greenworker", "-A", "shop:app", "worker")
    assert done.stderr.startswith(f"greenworker worker needs Linux, but this system is {system}.")
    assert done.returncode == EXIT_UNAVAILABLE
    assert "docs/how-to/containers.md" in done.stderr
    assert (REPOSITORY / "docs/how-to/containers.md").exists()


@pytest.mark.full
@each_system
def test_help_says_which_commands_need_linux(system: str, tmp_path: Path) -> None:
    done = run_on(system, tmp_path, "greenworker", "--help")
    assert done.returncode == EXIT_OK, done.stderr
    lines = {line.split()[0]: line for line in done.stdout.splitlines() if line}
    assert "needs Linux" in lines["status"]
    assert "needs Linux" not in lines["call"]


@each_system
def test_fixtures_work_or_skip(system: str, tmp_path: Path) -> None:
    (tmp_path / "test_shop.py").write_text((FOLDER / "project_tests.py").read_text())
    arguments = ["-rs", "-p", "greenworker.testing.plugin", "-o", "greenworker_app=shop:app"]
    no_other_plugins = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = run_on(system, tmp_path, "pytest", *arguments, STATE_DIRECTORY="", XDG_DATA_HOME="", **no_other_plugins)
    assert "2 passed, 1 skipped" in done.stdout, done.stdout + done.stderr
    assert "greenworker_worker needs Linux" in done.stdout


@pytest.mark.full
@each_system
@pytest.mark.parametrize("broker", BROKERS)
def test_tasks_are_sent_to_a_worker_on_linux(system: str, broker: str, open_scene: OpenScene, redis_url: str) -> None:
    scene = open_scene(broker, app="shop:app", results=broker == "sqlite" or redis_url)
    config = str(scene.folder / "client.ini")
    with scene.worker(environ=PYTHONPATH):
        done = run_on(system, scene.folder, "client", GREENWORKER_CONFIG=config)
        assert (done.stdout, done.stderr) == ("3 4 4 4 8 2 once 10 7\n", "")
        done = run_on(system, scene.folder, "greenworker", "call", "-C", config, "shop.add", "1", "2", "--wait")
        assert (done.returncode, done.stdout) == (EXIT_OK, "3\n"), done.stderr


@pytest.mark.full
@each_system
def test_call_leaves_a_celery_project_to_celery(system: str, tmp_path: Path) -> None:
    project = {"BROKER": "memory://", "BACKEND": "", "PYTHONPATH": f"{PROGRAMS}/celery_versions:{REPOSITORY}"}
    done = run_on(system, tmp_path, "greenworker", "call", "-A", "project", "proj.add", "1", "2", **project)
    assert "needs Linux: on this system, use 'celery -A project call'" in done.stderr


@pytest.mark.full
@each_system
def test_missing_embedded_broker_is_explained(system: str, tmp_path: Path) -> None:
    done = run_on(system, tmp_path, "greenworker", "call", "shop.add")
    assert "broker.db does not exist. Only the worker creates it, and the worker needs Linux" in done.stderr


@pytest.mark.full
@each_system
def test_django_enqueues_on_the_embedded_broker(system: str, tmp_path: Path) -> None:
    done = run_on(system, tmp_path, "django_client")
    assert done.stdout == "READY\n", done.stderr


def test_path_with_a_drive_survives_a_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(urls, "Path", PureWindowsPath)
    path = PureWindowsPath(r"C:\Users\Ann Lee\broker.db")
    (url,) = urls.BROKER_URLS.parse(urls.sqlite_url(path))
    assert urls.database_path(url) == path
