"""A node on the embedded broker with the ``threads`` pool, controlled through greenworker's CLI and client."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from greenworker import App
from greenworker.settings import load_settings
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, run

NODE = "plain@lab"
SHOP = load_program("node_embedded/shop")


@pytest.mark.full
def test_node_answers_every_kind_of_control_command(tmp_path: Path) -> None:
    settings = load_settings(environ={"STATE_DIRECTORY": str(tmp_path / "state")})
    ini = {"worker": {"pool": "threads", "concurrency": 2}}
    with Worker(tmp_path, app="shop:app", files={"shop.py": SHOP}, ini=ini, arguments=["-n", NODE]) as worker:
        told = run(tmp_path, "control", "--custom", "set_discount", "percent=5", "-d", NODE, "--json")
        assert (told.returncode, json.loads(told.stdout)) == (0, {NODE: {"ok": f"{NODE} gives 5 %"}})
        with App("client", settings=settings, set_as_current=False) as app, app.control.connected() as control:
            node = control.inspect(NODE, 20)
            assert node.ask("discount") == 5
            control.pause("celery", NODE)
            sent = app.send_task("shop.add", [1, 2])
            assert node.active_queues()[0]["paused"]
            assert control.pool_grow(3, NODE, reply=True, timeout=20) == [{NODE: {"ok": "pool will grow to 5"}}]
            assert "not known" in node.hub()["note"]
            control.resume("celery", NODE)
            assert sent.get(timeout=20) == 3
            assert node.stats()["total"] == {"shop.add": 1}
            [answer] = control.pool_restart(destination=NODE, reply=True, timeout=20)
            assert "restarting" in answer[NODE]["ok"]
            worker.wait_for_line("ready", 20, count=2)
            [answer] = control.shutdown(NODE, reply=True, timeout=20) or []
            assert answer == {NODE: {"ok": "shutting down after the running tasks finish"}}
        wait_until(lambda: not worker.alive)
        assert worker.wait() == 0
