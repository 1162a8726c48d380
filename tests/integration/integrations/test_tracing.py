"""OpenTelemetry gets one trace from a call to everything that follows it, and Sentry gets each error with its task."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any

import pytest

from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

# Not imported: Sentry imports gevent, which other tests in this process expect to be absent.
pytestmark = pytest.mark.skipif(
    not find_spec("sentry_sdk") or not find_spec("opentelemetry.sdk"), reason="they are not installed"
)


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Iterator[Scene]:
    scene = open_module_scene("sqlite", app="tests.support.task_modules.traced_tasks:app")
    with scene.worker():
        yield scene


def spans(scene: Scene, task_id: str, count: int) -> list[str]:
    """Wait for ``count`` spans in the trace that this task began, and return each as "parent > name"."""

    def found() -> list[dict[str, Any]]:
        lines = [line for line in scene.journal.lines() if line["event"] == "span"]
        traces = {line["trace"] for line in lines if line["attributes"]["messaging.message.id"] == task_id}
        return [line for line in lines if line["trace"] in traces]

    wait_until(lambda: len(found()) >= count, 20.0, f"{count} spans", scene.journal.lines)
    names = {line["span"]: line["name"] for line in found()}
    return sorted(f"{names.get(line['parent'], '')} > {line['name']}" for line in found())


def test_trace_continues_into_subtasks_and_their_links(scene: Scene) -> None:
    [task_id] = scene.send("calls")
    assert spans(scene, task_id, 5) == [
        " > run/tests.calls",
        "apply_async/tests.add > run/tests.add",
        "apply_async/tests.add > run/tests.add",
        "run/tests.add > apply_async/tests.add",
        "run/tests.calls > apply_async/tests.add",
    ]


def test_trace_continues_into_retries(scene: Scene) -> None:
    [task_id] = scene.send("retries")
    assert spans(scene, task_id, 3) == [
        " > run/tests.retries",
        "apply_async/tests.retries > run/tests.retries",
        "run/tests.retries > apply_async/tests.retries",
    ]
    first, last = (
        line for line in scene.journal.lines() if line.get("name") == "run/tests.retries" and line["id"] == task_id
    )
    assert "once" in first["attributes"]["celery.retry.reason"]
    assert (last["attributes"]["celery.state"], last["attributes"]["celery.retries"]) == ("SUCCESS", 1)


def test_errors_of_concurrent_tasks_are_tagged_with_their_own_task(scene: Scene) -> None:
    [expected, *ids] = scene.send_each("fails", [(number,) for number in (-1, 1, 2, 3)])
    lines = scene.wait_notes(7, expected, *ids)
    errors = {line["id"]: (line["types"], line["tags"]) for line in lines if line["event"] == "error"}
    assert errors == {
        task_id: (["ValueError"], {"own": number, "task": "tests.fails", "task_id": task_id, "queue": "celery"})
        for number, task_id in enumerate(ids, 1)
    }
    states = {line["id"]: line["status"] for line in lines if line["event"] == "span"}
    assert states == {expected: "UNSET", **dict.fromkeys(ids, "ERROR")}
