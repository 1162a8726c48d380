"""A worker that cannot start reports the cause, and its exit code says whether to try again."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from greenworker.errors import EXIT_CONFIG, EXIT_SOFTWARE, EXIT_UNAVAILABLE
from tests.support.scene import TASKS, OpenScene
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import RabbitMQ, free_port
from tests.support.worker import run, write_ini

# --- the broker at start ----------------------------------------------------------------------------------------------


def test_worker_waits_for_broker_at_startup(rabbitmq: RabbitMQ, open_scene: OpenScene) -> None:
    port = free_port()
    scene = open_scene("rabbitmq")
    url = rabbitmq.url_of(scene.url.rpartition("/")[2], port)
    worker = scene.worker(broker={"url": url, "reconnect_delay_max": "0.3s"})
    worker.launch()
    try:
        for number in (1, 2, 3):
            line = worker.wait_for_line(r"Cannot connect to .*retrying", count=number)
            assert f"127.0.0.1:{port}" in line
            assert "connection refused: is the broker running" in line
            assert "guest:guest" not in line
        with Proxy(rabbitmq.port, port):
            worker.wait_for_line(r"\bready\b")
            scene.wait_notes(1, *scene.send("add", 1))
            assert worker.stop() == 0
    finally:
        worker.kill()


@pytest.mark.quick_cases("wrong password")
@pytest.mark.parametrize(
    ("change", "told"),
    [
        (("guest:guest@", "guest:s3cret@"), r"login refused: check the user and password in \[broker\] url"),
        (("/test", "/no-such-vhost-"), r"access to the virtual host refused"),
    ],
    ids=["wrong password", "wrong virtual host"],
)
def test_refused_login_aborts_startup(change: tuple[str, str], told: str, rabbitmq_url: str, tmp_path: Path) -> None:
    write_ini(tmp_path / "worker.ini", {"broker": {"url": rabbitmq_url.replace(*change)}})
    done = run(tmp_path, "worker", "-A", TASKS, "-C", "worker.ini")
    assert done.returncode == EXIT_UNAVAILABLE == 69
    assert re.search(told, done.stderr)
    assert "127.0.0.1" in done.stderr
    assert "s3cret" not in done.stdout + done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.full
@pytest.mark.parametrize("section", ["broker", "results"])
def test_uncreatable_sqlite_file_aborts_startup(section: str, tmp_path: Path) -> None:
    ini = {"broker": {"url": f"sqlite:///{tmp_path}/broker.db"}, section: {"url": "sqlite:////proc/nothing/here.db"}}
    write_ini(tmp_path / "worker.ini", ini)
    done = run(tmp_path, "worker", "-A", TASKS, "-C", "worker.ini")
    assert done.returncode == EXIT_UNAVAILABLE
    assert "/proc/nothing" in done.stderr
    assert "Traceback" not in done.stderr


# --- the app and the settings -----------------------------------------------------------------------------------------


@pytest.mark.quick_cases("no module")
@pytest.mark.parametrize(
    ("app", "source", "exit_code", "told"),
    [
        (
            "nowhere.tasks:app",
            "",
            EXIT_CONFIG,
            r"app 'nowhere\.tasks:app': there is no module 'nowhere' in /.* or on the Python path",
        ),
        ("shop:app", "app = 7\n", EXIT_CONFIG, r"expected a greenworker\.App, got builtins\.int: 7"),
        (
            "shop:app",
            "import os\nos.environ['NO_SUCH']\n",
            EXIT_SOFTWARE,
            r"importing shop failed: KeyError: 'NO_SUCH'\n.*shop\.py:2",
        ),
        ("shop:app", "raise SystemExit(3)\n", EXIT_SOFTWARE, r"importing shop failed: SystemExit: 3"),
    ],
    ids=["no module", "no App", "import error", "exits"],
)
def test_unloadable_app_is_reported_with_exit_code(
    app: str, source: str, exit_code: int, told: str, tmp_path: Path
) -> None:
    """systemd restarts the worker after an error in the app's code (70), but not after a wrong name (78)."""
    (tmp_path / "shop.py").write_text(source)
    done = run(tmp_path, "worker", "-A", app)
    assert done.returncode == exit_code
    assert re.search(told, done.stderr), done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "state" / "broker.db").exists(), "nothing is made before the app is there"


@pytest.mark.full
def test_missing_app_setting_is_reported(tmp_path: Path) -> None:
    done = run(tmp_path, "worker")
    assert done.returncode == EXIT_CONFIG
    assert "[worker] app: expected module:attribute such as shop.tasks:app (-A), got nothing" in done.stderr


def test_all_settings_errors_are_reported_at_once(tmp_path: Path) -> None:
    (tmp_path / "worker.ini").write_text(
        "[worker]\nconcurency = 5\nshutdown_timeout = soon\n\n"
        "[broker]\nurl = amqp://shop:s3cret@host//\npasword = s3cret\n"
    )
    done = run(tmp_path, "worker", "-A", TASKS, "-C", "worker.ini")
    assert done.returncode == EXIT_CONFIG
    problems = done.stderr.removeprefix("greenworker worker: ").splitlines()
    assert len(problems) == 3
    assert re.search(
        r"worker\.ini:2: unknown key 'concurency' in section \[worker\]; did you mean 'concurrency'\?", problems[0]
    )
    assert re.search(
        r"worker\.ini:3: bad value 'soon' for \[worker\] shutdown_timeout: expected a duration", problems[1]
    )
    assert re.search(r"worker\.ini:7: unknown key 'pasword'", problems[2])
    assert "s3cret" not in done.stdout + done.stderr
