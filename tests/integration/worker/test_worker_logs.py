"""A real worker's log, in text and JSON: lines name their task, can be silenced, and never contain a password."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path

import pytest

from greenworker.errors import EXIT_CONFIG
from tests.support.programs import load_program
from tests.support.scene import TASKS, OpenScene
from tests.support.servers.rabbitmq import free_port
from tests.support.worker import run, write_ini

GREEN_POOLS = ("gevent", "eventlet")
PASSWORD = "s3cret-of-the-shop"
SPAWNED = {
    "gevent": {"from gevent.spawn", "from gevent.spawn_later", "from a gevent pool"},
    "eventlet": {"from eventlet.spawn", "from eventlet.spawn_after", "from eventlet.spawn_n", "from a GreenPool"},
}
ANYWHERE = {"from the task", "from a thread", "from a grandchild", "from the task again"}
COROUTINES = {"from a coroutine", "from an asyncio task", "from a native thread"}


def said_in_tasks(output: str, log_format: str) -> Iterable[tuple[str, str | None, str | None]]:
    """Yield the message, task id and task name of each line from the tasks' logger."""
    for line in output.splitlines():
        if log_format == "json" and line.startswith("{"):
            record = json.loads(line)
            if record["logger"] == "tests":
                yield record["message"], record.get("task_id"), record.get("task_name")
        elif log_format == "text" and (found := re.search(r" tests(?: \[([\w.]+)\[(.+?)\]\])?: (.*)$", line)):
            name, task_id, message = found.groups()
            yield message, task_id, name


@pytest.mark.quick_cases("json")
@pytest.mark.parametrize("log_format", ["text", "json"])
@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_every_line_logged_in_task_names_that_task(pool: str, log_format: str, open_scene: OpenScene) -> None:
    """Also for lines from anything that the task spawns, and with two tasks running at once."""
    scene = open_scene(results=True, worker={"pool": pool, "concurrency": 4}, log={"format": log_format})
    with scene.worker() as worker:
        results = [scene.call(name) for name in ("logs", "logs", "async_logs")]
        for result in results:
            result.get(15)
        assert worker.stop() == 0
    said = list(said_in_tasks(worker.output, log_format))
    for result in results[:2]:
        lines = {message for message, task_id, name in said if (task_id, name) == (result.id, "tests.logs")}
        assert lines == ANYWHERE | SPAWNED[pool]
    lines = {message for message, task_id, _ in said if task_id == results[2].id}
    assert lines == COROUTINES
    assert len(said) == 2 * len(ANYWHERE | SPAWNED[pool]) + len(COROUTINES), "a line without a task"


@pytest.mark.full
@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_coroutines_and_green_tasks_can_log_concurrently(pool: str, open_scene: OpenScene) -> None:
    """Coroutines log from a native thread. Their lines and those of greenlets must neither deadlock nor interleave.

    This covers the worker's handler and one that the app has created.
    """
    log = {"format": "json", "tasks": "DEBUG"}
    scene = open_scene(results=True, worker={"pool": pool, "concurrency": 4}, log=log)
    own = scene.folder / "own.log"
    with scene.worker(environ={"TASKS_LOG": str(own)}) as worker:
        results = [scene.call(name, number) for number, name in enumerate(["async_chatter", "chatter"] * 4)]
        for result in results:
            result.get(30)
        assert worker.stop() == 0
    said = [message for message, _, _ in said_in_tasks(worker.output, "json")]
    expected = sorted(f"{number} {line}" for number in range(8) for line in range(500))
    assert sorted(said) == expected
    assert sorted(own.read_text().splitlines()) == expected


@pytest.mark.full
def test_received_and_succeeded_lines_have_their_own_level(open_scene: OpenScene) -> None:
    """Each is logged once. They can be silenced without silencing failures."""
    for level, expected in (("INFO", 1), ("DEBUG", 0)):
        scene = open_scene(results=True, log={"format": "text", "tasks": level})
        with scene.worker() as worker:
            result, failed = scene.call("add", 1), scene.call("fail", "in vain")
            result.get(15)
            failed.get(15, propagate=False)
            worker.wait_for_line(rf"ERROR .*Task tests\.fail\[{failed.id}\] raised ShopError: .*in vain")
            assert worker.stop() == 0
        received = rf"INFO .*Task tests\.add\[{result.id}\] received$"
        done = rf"INFO .*Task tests\.add\[{result.id}\] succeeded in \d+\.\d+s: 1$"
        for pattern in (received, done):
            assert len(re.findall(pattern, worker.output, re.MULTILINE)) == expected, pattern


SILENCING = load_program("worker_logs/silencing")
LOGGING_INI = """
[loggers]
keys = root
[handlers]
keys = own
[formatters]
keys = own
[logger_root]
handlers = own
[handler_own]
class = StreamHandler
args = ()
formatter = own
[formatter_own]
format = ini %(levelname)s %(message)s
"""


@pytest.mark.full
def test_app_logging_config_does_not_hide_errors(open_scene: OpenScene) -> None:
    """The app configures logging at import, in a receiver and in a task. The last one removes all handlers."""
    scene = open_scene(log={"format": "text"})
    (scene.folder / "shop.py").write_text(SILENCING)
    (scene.folder / "logging.ini").write_text(LOGGING_INI)
    with scene.worker(app="shop:app") as worker:
        scene.send("shop.fail", "first")
        worker.wait_for_line(r"own ERROR Task shop.fail\[.* raised ValueError: first")
        scene.send("shop.fail", "file")
        worker.wait_for_line(r"ini ERROR Task shop.fail\[.* raised ValueError: file")
        scene.send("shop.fail", "nothing")
        worker.wait_for_line(r"\d ERROR .*Task shop.fail\[.* raised ValueError: nothing")
        assert worker.stop() == 0


@pytest.mark.full
def test_a_project_that_disables_celerys_logger_gets_only_its_errors(open_scene: OpenScene) -> None:
    scene = open_scene("redis", log={"format": "text"})
    (scene.folder / "shop.py").write_text(load_program("worker_logs/disabling"))
    with scene.worker(app="shop:app", arguments=["-c", "1"]) as worker:
        scene.send_each("shop.divide", [(1,), (0,)])
        worker.wait_for_line(r"ERROR .*Task shop.divide\[.* raised unexpected: ZeroDivisionError")
    assert "succeeded" not in worker.output


# --- passwords --------------------------------------------------------------------------------------------------------


def test_a_password_is_never_printed(open_scene: OpenScene) -> None:
    """Not in the banner, nor in connection or publish errors at debug level, whether or not the broker is up."""
    scene = open_scene("rabbitmq", log={"level": "DEBUG"})
    password = "guest:guest@"
    wrong = scene.url.replace(password, f"guest:{PASSWORD}@")
    away = f"amqp://shop:{PASSWORD}@127.0.0.1:{free_port()}//"
    with scene.worker(broker={"url": f"{away} {wrong} {scene.url}", "connect_timeout": "1s"}) as worker:
        assert f"amqp://shop:***@{away.partition('@')[2].rstrip('/')}" in worker.output
        assert "login refused" in worker.output
        assert "connection refused" in worker.output
        assert worker.stop() == 0
    assert PASSWORD not in worker.output
    assert password not in worker.output


@pytest.mark.full
def test_password_on_command_line_causes_warning(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", log={"format": "text"})
    with scene.worker(arguments=["-b", scene.url]) as worker:
        worker.wait_for_line(
            r"WARNING .*\[broker\] url was given on the command line, where the process list shows its password"
        )
        assert worker.stop() == 0
    assert "guest:guest" not in worker.output


@pytest.mark.full
def test_url_without_password_on_command_line_causes_no_warning(open_scene: OpenScene) -> None:
    scene = open_scene()
    with scene.worker(arguments=["-b", scene.url]) as worker:
        assert worker.stop() == 0
    assert "command line" not in worker.output


def test_a_password_in_a_wrong_setting_is_not_printed(tmp_path: Path) -> None:
    write_ini(tmp_path / "worker.ini", {"broker": {"url": f"no-scheme//shop:{PASSWORD}@host", "pasword": PASSWORD}})
    done = run(tmp_path, "worker", "-A", TASKS, "-C", "worker.ini", "-b", f"nonsense:{PASSWORD}@x")
    assert done.returncode == EXIT_CONFIG
    assert "worker.ini:3: unknown key 'pasword'" in done.stderr
    assert PASSWORD not in done.stdout + done.stderr
