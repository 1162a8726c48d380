"""``app.control`` against a greenworker node on the embedded broker, from a client and from inside a task."""

from __future__ import annotations

import signal
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from greenworker import App
from greenworker.app.services import revoke_store
from greenworker.settings import load_settings
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, run

TASKS = load_program("remote_control_client/tasks")


def queues(folder: Path) -> set[str]:
    with closing(sqlite3.connect(folder / "state" / "broker.db")) as connection:
        return {name for (name,) in connection.execute("SELECT name FROM queues")}


@pytest.mark.full
def test_a_node_answers_on_the_embedded_broker(tmp_path: Path) -> None:
    with Worker(
        tmp_path, app="inside:app", files={"inside.py": TASKS}, name="w", environ={"TMPDIR": str(tmp_path)}
    ) as worker:
        settings = load_settings(environ={"STATE_DIRECTORY": str(tmp_path / "state")})
        with App("client", settings=settings, set_as_current=False) as app:
            [reply] = app.control.ping(timeout=20, limit=1)
            [node] = reply
            assert node.startswith("w@") and reply[node] == {"ok": "pong"}
            before = queues(tmp_path)
            assert app.control.ping([node], timeout=20) == [reply]
            assert app.send_task("inside.ping", [node]).get(timeout=20) == [reply]
            wait_until(lambda: queues(tmp_path) <= before, state=lambda: queues(tmp_path) - before)
        listed = run(tmp_path, "inspect", "ping", "-d", node, "--timeout", "20s")
        assert (listed.returncode, listed.stdout.splitlines()[2].split()) == (0, [node, "pong"])
        assert run(tmp_path, "control", "pause", "celery", "-d", node, "--timeout", "20s").returncode == 0
        assert " celery (paused) " in run(tmp_path, "status", "-d", node, "--timeout", "20s").stdout
        # The one-minute timeout is for a slow node, and is not spent waiting for more nodes. run() allows 30 s.
        assert run(tmp_path, "inspect", "objgraph", "NoType").stdout.count(node) == 1
        worker.send(signal.SIGTSTP)
        wait_until(lambda: " not accepting tasks " in run(tmp_path, "status", "-d", node, "--timeout", "20s").stdout)
        assert worker.stop() == 0
    unheard = run(tmp_path, "inspect", "objgraph")
    assert (unheard.returncode, "no reply from any node within 1s" in unheard.stderr) == (69, True)
    alone = run(tmp_path, "inspect", "ping", "--timeout", "100ms")
    assert alone.returncode == 69
    assert "no reply from any node within 100ms" in alone.stderr
    revoked = run(tmp_path, "control", "revoke", "8f7c", "--timeout", "100ms")
    assert revoked.returncode == 69
    assert "the revocation is stored on the broker anyway" in revoked.stderr
    assert revoke_store(settings).read(5.0).ids[:-1] == ("8f7c",), "the last entry has the time"
