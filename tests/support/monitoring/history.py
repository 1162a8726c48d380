"""A project that keeps a history of its runs."""

from __future__ import annotations

import json

from tests.support.monitoring.diagnosis import Shop
from tests.support.programs import load_program

SECTIONS = {
    "task": {"history": "24h"},
    "task shop.ping": {"history": "no"},
    "task shop.resize": {"isolation": "process"},
    "limit shop.webhook": {"max_running": "2 per argument customer"},
}


def open_shop(scene, kind):
    shop = Shop(scene, kind)
    (scene.folder / "shop.py").write_text(load_program("diagnosis/orders"))
    return shop


def runs(shop, *filters):
    done = shop.run("history", "--json", *filters)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)["runs"]


def count_ended(shop):
    replies = shop.scene.client.control.broadcast("task_costs", reply=True, timeout=0.5)
    return sum(costs["runs"] for reply in replies for node in reply.values() for costs in node["tasks"].values())
