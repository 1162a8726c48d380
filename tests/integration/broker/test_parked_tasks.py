"""Tasks with a distant ETA are parked on the broker, where they can be inspected and handed back to Celery."""

from __future__ import annotations

import json
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from subprocess import CompletedProcess

import pytest

from greenworker.cli.main import run
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene, node

DAY = 86_400


def command(scene: Scene, *arguments: str) -> CompletedProcess[str]:
    with redirect_stdout(StringIO()) as output, redirect_stderr(StringIO()) as errors:
        code = run([*arguments, "-C", str(scene.folder / "client.ini")])
    return CompletedProcess(arguments, code, output.getvalue(), errors.getvalue())


@pytest.mark.parametrize("broker", ["sqlite", "rabbitmq"])
@pytest.mark.full
def test_inspect_shows_parked_tasks_on_sqlite_and_rabbitmq(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker)
    (task_id,) = scene.send("add", 1, 2, countdown=DAY)
    with scene.worker():
        shown = command(scene, "inspect", "scheduled", "-d", node("worker"), "-t", "20").stdout
        [listed] = scene.client.control.inspect([node("worker")], timeout=20).scheduled().values()
    assert "1 delayed task(s) wait on the broker" in shown
    assert [each["request"]["id"] for each in listed] == ([task_id] if broker == "sqlite" else [])
    assert "Nothing to do" in command(scene, "unpark").stdout


@pytest.mark.parametrize("with_celery", [False, pytest.param(True, marks=pytest.mark.full)])
def test_parked_tasks_on_redis_are_listed_and_can_be_unparked_for_celery(
    open_scene: OpenScene, with_celery: bool
) -> None:
    layout = {"global_keyprefix": "shop:"}
    scene = open_scene("redis", broker=layout)
    sent = command(scene, "call", "tests.add", "--args", "[1]", "-k", '{"y": 2}', "--countdown", str(DAY))
    scene.send("add", 1, 2, count=150, countdown=DAY / 2, queue="other")
    with scene.worker() as worker:
        shown = command(scene, "inspect", "scheduled", "-j", "-t", "20", "-d", node("worker"))
        [[listed]] = json.loads(shown.stdout).values()
        request = listed["request"]
        assert (request["id"], request["args"], request["kwargs"]) == (sent.stdout.strip(), [1], {"y": 2})
        refused = command(scene, "unpark")
        assert (refused.returncode, "Stop them first" in refused.stderr) == (69, True)
        assert worker.stop() == 0
        assert "151 delayed task(s) wait in the Redis key shop:greenworker:parked" in worker.output
    assert command(scene, "unpark").stdout == "151 delayed task(s) returned to their queues\n"
    if not with_celery:
        return

    (scene.folder / "old.py").write_text(
        f"from celery import Celery\napp = Celery(broker={scene.url!r}, broker_transport_options={layout!r})\n"
        "@app.task(name='tests.add')\ndef add(x, y): ...\n"
    )
    inspect = scene.new_celery(broker_transport_options=layout).control.inspect(["old@lab"], timeout=20, limit=1)
    with CeleryWorker(scene.folder, "old", {}, ["-n", "old@lab"]):
        wait_until(lambda: inspect.scheduled()["old@lab"], 30.0)
        [held] = inspect.scheduled()["old@lab"]
    assert (held["request"]["id"], held["eta"]) == (request["id"], listed["eta"])
    assert held["request"].keys() == request.keys()
