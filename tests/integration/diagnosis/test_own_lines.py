"""Diagnoses name the project's own line or option, and a stop says what has become of the running tasks."""

from __future__ import annotations

import signal
from itertools import product

import pytest

from tests.support.monitoring.diagnosis import NODE, Shop
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene

pytestmark = pytest.mark.full


def open_shop(open_scene: OpenScene, kind: str) -> Shop:
    shop = Shop(open_scene("redis"), kind)
    (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/helpers"))
    return shop


@pytest.mark.parametrize("isolation", ["green", "process"])
@pytest.mark.parametrize("kind", ["celery", "native"])
def test_stacks_include_the_threads_of_an_executor(open_scene: OpenScene, kind: str, isolation: str) -> None:
    shop = open_shop(open_scene, kind)
    shop.start(task={"isolation": isolation})
    fetch, publish = shop.send("fetch"), shop.send("publish")

    def stack(task_id: str) -> str:
        return str(shop.scene.client.control.inspect(NODE, 20.0).stacks().get(task_id, {}).get("stack", ""))

    wait_until(lambda: "In 3 of its 3 thread(s)" in stack(fetch), 30.0, state=lambda: stack(fetch))
    wait_until(lambda: "in upload" in stack(publish), 30.0)
    assert "in download" in stack(fetch) and "in upload" not in stack(fetch)


def test_a_block_is_blamed_on_the_helper_that_took_most_time(open_scene: OpenScene) -> None:
    shop = open_shop(open_scene, "celery")
    worker = shop.start(task={"isolation": "green"})
    shop.send("report")
    line = worker.wait_for_line("Event loop was blocked .*shop.report")
    assert "(report), in " in line and "(tidy)" in line


@pytest.mark.parametrize("kind", ["celery", "native"])
def test_a_rate_per_day_is_refused_without_a_traceback(open_scene: OpenScene, kind: str) -> None:
    shop = open_shop(open_scene, kind)
    shop.environ["RATE"] = "10/w"
    for command in (["worker"], ["check-config", "--import"]):
        done = shop.run(*command)
        assert done.returncode and "Traceback" not in done.stderr, done.stderr
        assert "shop.daily" in done.stderr and "'10/w'" in done.stderr and "1/h" in done.stderr


@pytest.mark.parametrize("isolation", ["green", "process"])
@pytest.mark.parametrize(
    ("broker", "outage"), [*product(["rabbitmq", "redis", "postgresql"], ["none", "cut"]), ("rabbitmq", "freeze")]
)
def test_a_stop_reports_only_what_it_has_requeued(
    open_scene: OpenScene, broker: str, isolation: str, outage: str
) -> None:
    scene = open_scene(broker, app="tests.support.task_modules.crash_tasks:app")
    proxy = scene.proxy()
    sections = {"broker": {"url": scene.through(proxy)}, "worker": {"concurrency": 2, "children": 2}}
    [worker] = scene.start("worker", task={"isolation": isolation}, **sections)
    scene.wait_notes(2, *scene.send("late", 600, count=2))
    if outage == "freeze":
        proxy.freeze()
    elif outage == "cut":
        proxy.refuse()
        proxy.cut()
    worker.stop(signal.SIGQUIT, timeout=60)
    summary = worker.wait_for_line("Stopped; ")
    if outage == "none":
        assert "2 running task(s) requeued" in summary and "unsettled" not in summary
    else:
        assert "0 running task(s) requeued, and 2 left unsettled" in summary
