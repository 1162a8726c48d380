"""Tasks start processes concurrently, in every way that Python offers, without blocking or harming the worker."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.errors import EXIT_OK
from greenworker.settings import load_settings
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, write_ini

TASKS = load_program("child_processes/tasks")
EXPECTED = {
    ("shop.pool", "spawn"): [[0, 2, 4, 6], [300_000] * 4],
    ("shop.pool", "fork"): [[0, 2, 4, 6], [300_000] * 4],
    ("shop.executor",): [0, 2, 4, 6],
    ("shop.process",): [7, 0, -15],
    ("shop.manager",): 7,
    ("shop.fork",): 3,
    ("shop.forked_and_returns",): 0,
    ("shop.fork_and_terminate",): [-15],
    ("shop.start_method",): "spawn",
    ("shop.shell",): [3, "hello\n"],
}


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_tasks_start_processes(pool: str, tmp_path: Path) -> None:
    urls = {
        "broker": {"url": f"sqlite:///{tmp_path}/broker.db"},
        "results": {"url": f"sqlite:///{tmp_path}/results.db"},
    }
    ini = {**urls, "worker": {"pool": pool, "concurrency": 50, "shutdown_timeout": "0.5s"}}
    config = write_ini(tmp_path / "client.ini", urls)
    naps = tmp_path / "naps"
    naps.mkdir()
    with (
        App("client", settings=load_settings(config_files=(config,), environ={}), set_as_current=False) as client,
        Worker(tmp_path, app="shop:app", ini=ini, files={"shop.py": TASKS}) as worker,
    ):
        sent = {call: client.send_task(call[0], call[1:]) for call in EXPECTED}
        assert {call: result.get(timeout=40) for call, result in sent.items()} == EXPECTED
        assert Path(f"/proc/{worker.pid}/comm").read_text().startswith("python"), "a green thread renamed the process"
        speed.at_most(worker.output.count("Event loop"), 0, "reports that the event loop was blocked for a second")
        assert worker.output.count("received") == len(EXPECTED), "no child has run tasks"

        client.send_task("shop.naps", [str(naps)])
        wait_until(lambda: len(list(naps.iterdir())) == 2, 20.0, "the children sleep")
        assert worker.stop() != EXIT_OK
        children = [Path("/proc", child.name) for child in naps.iterdir()]
        wait_until(lambda: not any(child.exists() for child in children), what="the children are gone")
