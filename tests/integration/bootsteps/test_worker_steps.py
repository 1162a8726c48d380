"""Custom boot steps on a real worker: their order, their restarts, and invalid step settings."""

from __future__ import annotations

import itertools
from pathlib import Path

from tests.support.scene import TASKS, OpenScene
from tests.support.worker import Worker


def test_custom_steps_start_in_order_and_restart_on_reconnect(open_scene: OpenScene) -> None:
    """Only steps of the Consumer blueprint restart with each connection. The debug log shows the order."""
    parts = "tests.support.task_modules.worker_parts"
    scene = open_scene(
        "rabbitmq",
        worker={"steps": f"{parts}:BeforePool"},
        consumer={"steps": f"{parts}:AfterTasks, {parts}:Last"},
        log={"level": "DEBUG", "format": "text"},
    )
    proxy = scene.proxy()
    with scene.worker(broker={"url": scene.through(proxy)}) as worker:
        assert_boot_order(worker)
        for restarts in (1, 2):
            proxy.cut()
            worker.wait_for_line("Reconnected; consuming again", count=restarts)
        assert worker.stop() == 0
    events = [(line["event"], line["step"], line.get("restarts")) for line in scene.journal.lines() if "step" in line]
    up = [[("start", "after_tasks", number), ("start", "last", number)] for number in range(3)]
    down = [("stop", "last", None), ("stop", "after_tasks", None)]
    lives = itertools.chain.from_iterable(started + down for started in up)
    assert events == [("start", "before_pool", 0), *lives, ("stop", "before_pool", None)]


def assert_boot_order(worker: Worker) -> None:
    """Check the debug log for the order of built-in and custom steps, and for each step's start time."""
    order = {
        "Worker": ["timer", "queues", "before_pool", "pool", "consumer"],
        "Consumer": ["connection", "tasks", "after_tasks", "last", "evloop"],
    }
    for blueprint, steps in order.items():
        line = worker.wait_for_line(rf"{blueprint} blueprint: \w+ -> ")
        told = line.rpartition("blueprint: ")[2].split(" -> ")
        assert [step for step in told if step in steps] == steps
        assert "hub" not in told, "no hub, no step, where the pool is green"
        for step in told:
            worker.wait_for_line(rf"{blueprint} blueprint: {step} started in \d+\.\d ms")


def test_invalid_step_setting_is_reported(tmp_path: Path) -> None:
    ini = {
        "worker": {"steps": "tests.support.tasks:ShopError"},
        "consumer": {"steps": "nowhere:Step"},
        "broker": {"url": f"sqlite:///{tmp_path}/broker.db"},
    }
    for section, wrong in (("worker", "tests.support.tasks:ShopError"), ("consumer", "nowhere:Step")):
        worker = Worker(tmp_path, app=TASKS, ini={name: ini[name] for name in (section, "broker")})
        worker.launch()
        assert worker.wait() == 78
        worker.wait_for_line(rf"\[{section}\] steps: {wrong}: expected module:Class of a greenworker\.bootsteps\.Step")
