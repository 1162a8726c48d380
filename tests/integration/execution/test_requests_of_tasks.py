"""Retry, Ignore and Reject work from inside an exception group and from ``before_start``, green and in a child."""

import pytest

from tests.support.polling import wait_until

APP = "tests.programs.execution_hooks.requests_of_tasks:app"


@pytest.fixture(scope="module", params=["green", pytest.param("process", marks=pytest.mark.full)])
def scene(request, open_module_scene):
    scene = open_module_scene("sqlite", app=APP, results=True, task={"isolation": request.param})
    scene.start("worker")
    return scene


@pytest.mark.parametrize(
    ("task", "names"),
    [
        ("gather", ["retry"]),
        ("gather", ["ignore", "bug", "retry"]),
        ("gather", ["outage", "outage"]),
        ("checked", ["retry"]),
        ("checked", ["outage"]),
    ],
)
def test_the_task_is_retried(scene, task, names):
    assert scene.run(task, *names) == "retried"
    assert all(line["retries"] for line in scene.journal.lines() if line.get("event") == "body")


@pytest.mark.parametrize("task", ["gather", "checked"])
@pytest.mark.parametrize(("name", "logged"), [("ignore", "ignored"), ("reject", "rejected")])
def test_the_task_is_ignored_or_rejected(scene, task, name, logged):
    task_id = scene.call(task, name).id

    def lines():
        return [line for line in scene.workers[0].output.splitlines() if task_id in line]

    wait_until(lambda: any(logged in line for line in lines()), state=lines)


@pytest.mark.parametrize("names", [["ignore", "bug"], ["outage", "bug"]])
def test_another_error_in_the_group_is_not_hidden(scene, names):
    result = scene.call("gather", *names)
    scene.outcome(result.id)
    assert result.state == "FAILURE"


def test_an_error_in_before_start_fails_the_task_without_running_it(scene):
    assert isinstance(scene.outcome(scene.call("checked", "bug").id), KeyError)
    assert all(line["retries"] for line in scene.journal.lines() if line.get("event") == "body")
