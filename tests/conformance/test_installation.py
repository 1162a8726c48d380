"""Installing into a project with older pins leaves them alone if it can, and gives versions that work together."""

from __future__ import annotations

import configparser
import os
import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from greenworker.cli.project import OLDEST_DJANGO
from tests.support.celery_compat.celery_versions import python_with
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.programs import PROGRAMS, load_program
from tests.support.scene import BROKERS, OpenScene
from tests.support.worker import REPOSITORY, Worker, environment

PINS = ("celery==5.6.2", "redis==5.0.8")
# The tests that show where old releases differ from new ones
SENSITIVE_TESTS = (
    "tests/integration/broker/amqp/test_amqp_tls.py::test_unanswered_handshake_times_out",
    "tests/integration/broker/redis/test_redis_connections.py",
    "tests/integration/broker/redis/test_redis_custom_consumers.py",
    "tests/unit/cli/test_replies.py",
    "tests/unit/green/aio/test_hub_calls.py",
    "tests/unit/protocol",
    "tests/unit/settings/test_load.py",
    "tests/unit/supervisor/web",
    "tests/unit/test_schedules.py",
)


def requirements(*extras: str) -> list[str]:
    setup = configparser.ConfigParser()
    setup.read(REPOSITORY / "setup.cfg")
    lists = [setup["options"]["install_requires"], *(setup["options.extras_require"][extra] for extra in extras)]
    return "\n".join(lists).split()


def floors() -> dict[str, str]:
    """Return the oldest allowed version of each package that a project may have."""
    return dict(re.findall(r"(\w+)>=([\d.]+)", " ".join(requirements("celery", "redis"))))


def launcher(folder: Path) -> list[str]:
    """Return a launcher that replaces this Python with that of the virtual environment in ``folder``."""
    return ["sh", "-c", 'shift; exec "$0" "$@"', str(folder / "venv/bin/python")]


def pip(folder: Path, *arguments: str) -> str:
    """Run pip for the virtual environment in ``folder``, which is created on first use, and return its output."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True, timeout=60)
    command = [sys.executable, "-m", "pip", "--python", str(folder / "venv"), *arguments]
    return subprocess.check_output(command, text=True, timeout=300)


def check_project(folder: Path, celery_version: str, broker: str, backend: str) -> None:
    python = str(folder / "venv" / "bin" / "python")
    environ = {"PYTHONPATH": f"{folder}:{REPOSITORY}", "BROKER": broker, "BACKEND": backend}
    files = {"proj.py": load_program("celery_versions/project")}
    with Worker(
        folder, app="proj", ini=BEGIN_GREEN, files=files, environ=environ, launcher=launcher(folder), start_timeout=90
    ) as worker:
        client = [python, "-c", load_program("celery_versions/client")]
        done = subprocess.run(client, env=os.environ | environ, capture_output=True, text=True, timeout=90, check=False)
    assert done.stdout.splitlines()[:4] == [celery_version, "6", "12", "2"], done.stderr
    assert "Cannot adapt" not in worker.output


@pytest.mark.packages
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "wanted",
    [requirements("celery", "redis"), [*requirements("celery", "redis"), *PINS], requirements()],
    ids=["extras alone", "extras with the pins", "as the guide says"],
)
def test_a_project_with_celery_5_6_and_redis_5(wanted: list[str], tmp_path: Path, redis_url: str) -> None:
    pip(tmp_path, "install", "--no-compile", *PINS, "kombu==5.6.2")
    pip(tmp_path, "install", "--no-compile", *wanted)
    check_project(tmp_path, "5.6.2", redis_url, redis_url)


@pytest.mark.packages
@pytest.mark.timeout(900)
def test_a_projects_lock_is_left_alone(tmp_path: Path) -> None:
    pins = ["celery==5.6.0", "kombu==5.6.0", "amqp==5.1.1", "redis==4.6.0", "h11==0.12.0", "prometheus-client==0.16.0"]
    pip(tmp_path, "install", "--no-compile", *pins)
    locked = set(pip(tmp_path, "freeze").split())
    pip(tmp_path, "install", "--no-compile", *requirements())
    assert locked <= set(pip(tmp_path, "freeze").split())


@pytest.mark.packages
@pytest.mark.timeout(900)
@pytest.mark.skipif(sys.version_info >= (3, 14), reason="this greenlet does not support Python 3.14")
def test_constraints_keep_a_greenlet_that_is_too_old(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    pip(tmp_path, "install", "greenlet==3.1.1")
    installed = tmp_path / "installed.txt"
    installed.write_text(pip(tmp_path, "list", "--format=freeze", "--exclude", "greenworker"))
    with pytest.raises(subprocess.CalledProcessError):
        pip(tmp_path, "install", "--no-compile", "--constraint", str(installed), *requirements())
    assert "conflict" in capfd.readouterr().err
    assert "greenlet==3.1.1" in pip(tmp_path, "freeze").split()


def test_the_manual_lists_the_floors_that_pip_does_not_check() -> None:
    page = (REPOSITORY / "docs/getting-started/install.md").read_text()
    rows = re.findall(r"^\| ([\w-]+) \| ([\d.]+) \|", page, re.MULTILINE)
    listed = {name.lower().removesuffix("-py").replace("-", "_"): version for name, version in rows}
    required = re.findall(r"(\w+)>=", " ".join(requirements()))
    optional = {name: version for name, version in floors().items() if name not in required}
    assert listed == {**optional, "django": ".".join(map(str, OLDEST_DJANGO))}


@pytest.fixture(scope="module")
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder whose virtual environment has the floors."""
    if sys.version_info >= (3, 13):
        pytest.skip("old releases support only the oldest Python")
    folder = tmp_path_factory.mktemp("oldest")
    pins = [f"{name}=={version}" for name, version in floors().items()]
    psycopg = requirements("postgresql")[-1].replace(">=", "==")
    pip(folder, "install", *pins, psycopg, "sqlalchemy")
    return folder


@pytest.mark.every_environment
@pytest.mark.packages
@pytest.mark.timeout(900)
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
@pytest.mark.parametrize("broker", BROKERS)
def test_own_app_on_the_floors(broker: str, pool: str, oldest: Path, open_scene: OpenScene, redis_url: str) -> None:
    scene = open_scene(broker, results=broker == "sqlite" or redis_url)
    config = scene.folder / "client.ini"
    environ = {"PYTHONPATH": f"{PROGRAMS}/other_systems:{REPOSITORY}", "GREENWORKER_CONFIG": str(config)}

    def run(*arguments: str) -> str:
        command = [oldest / "venv/bin/python", "-m", *arguments]
        return subprocess.check_output(command, env=environment(scene.folder, environ), text=True, timeout=120)

    ini = {
        "broker": {"url": scene.url},
        "results": {"url": scene.results_url},
        "worker": {"pool": pool, "deferred_limit": 1},
        "http": {"listen": "127.0.0.1:0"},
    }
    with Worker(scene.folder, app="shop:app", ini=ini, environ=environ, launcher=launcher(oldest)) as worker:
        assert run("client") == "3 4 4 4 8 2 once 10 7\n"
        assert scene.parked() == 1
        url = re.findall(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0]
        counted = 'greenworker_task_outcomes_total{outcome="succeeded",task="shop.flaky"} 1.0'
        wait_until(lambda: counted in httpx.get(f"{url}/metrics").text)
        assert "<html" in httpx.get(url).text
        assert httpx.get(f"{url}/status").json()["totals"]["failed"] == 0
        assert "worker@" in run("greenworker", "status", "-t", "5")
    assert "Traceback" not in worker.output
    assert "Cannot adapt" not in worker.output


@pytest.mark.packages
@pytest.mark.timeout(900)
def test_sensitive_tests_on_the_floors(oldest: Path, tmp_path: Path) -> None:
    (packages,) = oldest.glob("venv/lib/*/site-packages")
    command = [
        python_with(packages, tmp_path / "venv"),
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        *SENSITIVE_TESTS,
    ]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.packages
@pytest.mark.timeout(900)
def test_celery_on_the_floors(oldest: Path, redis_url: str, rabbitmq_url: str) -> None:
    check_project(oldest, "5.6.0", redis_url, redis_url)
    check_project(oldest, "5.6.0", rabbitmq_url, f"db+sqlite:///{oldest}/results.sqlite")
    multi = [oldest / "venv/bin/python", "-m", "greenworker", "multi", "start", "one@host"]
    done = subprocess.run(multi, cwd=REPOSITORY, capture_output=True, text=True, timeout=60, check=False)
    assert "greenworker worker --detach -n one@host" in done.stderr
