"""A project's middleware: its hooks for green tasks and children, for an App and a Celery project, and its errors."""

from __future__ import annotations

import pytest

from greenworker import App, TaskMiddleware
from greenworker.errors import EXIT_CONFIG, SettingsError
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.middleware.project import ProjectMiddleware, find_middleware
from tests.support.celery_compat.configurations import FAST, TRACER
from tests.support.polling import wait_until
from tests.support.worker import run

MODULE = "tests.support.task_modules.middleware_tasks"
each_variant = pytest.mark.parametrize("variant", ["green.fast", "green.hooked", "process.fast", "process.hooked"])


@pytest.fixture(scope="module", params=["app", "celery"])
def scene(request, open_module_scene):
    with open_module_scene("redis", app=f"{MODULE}:app", results="redis") as scene:
        scene.is_celery = request.param == "celery"
        environ = {"BROKER": scene.url, "BACKEND": scene.results_url} if scene.is_celery else {}
        middleware = f"{MODULE}:Audit, {MODULE}:Broken" if scene.is_celery else f"{MODULE}:Audit"
        scene.start("worker", environ=environ, worker={"middleware": middleware})
        yield scene


def notes_of(scene, result, event, count=1):
    def found():
        return [line for line in scene.notes(result) if line["event"] == event]

    wait_until(lambda: len(found()) >= count, 20.0, f"{count} notes of {event}", lambda: scene.notes(result))
    return found()


@each_variant
def test_hooks_wrap_the_task_in_its_process_and_context(scene, variant):
    result = scene.call(f"tests.add.{variant}", 1, kwargs={"b": 2}, headers={"tenant": "acme"})
    assert result.get(timeout=20) == 3
    before, _, body, _, after = notes = scene.wait_notes(5, result)
    assert scene.events(result) == ["before", "inner before", "body", "inner after", "after"]
    assert before["call"] == {
        "name": f"tests.add.{variant}",
        "args": [1],
        "kwargs": {"b": 2},
        "headers": {"tenant": "acme"},
        "queue": "celery",
        "retries": 0,
    }
    assert (after["state"], after["value"], after["error"]) == ("SUCCESS", 3, "None")
    assert body["tenant"] == "acme"
    assert {line["pid"] for line in notes} == {body["pid"]}
    assert (body["pid"] == scene.workers[0].pid) == variant.startswith("green")
    if scene.is_celery:
        assert body["path"] == (FAST if variant.endswith("fast") else TRACER)


@each_variant
def test_hook_errors_are_logged_and_the_message_is_acked(scene, variant):
    result = scene.call(f"tests.add.{variant}", 1, 2)
    assert result.get(timeout=20) == 3
    for hook in ("before_task", "after_task"):
        scene.workers[0].wait_for_line(f"{result.id}]: its hook Broken.{hook} failed")
    wait_until(lambda: scene.held() == scene.waiting() == 0)
    assert scene.events(result).count("body") == 1


@each_variant
def test_after_task_sees_retries_and_failures(scene, variant):
    notes = notes_of(scene, scene.call(f"tests.retry_then_fail.{variant}"), "after", 2)
    assert sorted((line["call"]["retries"], line["state"], line["error"]) for line in notes) == [
        (0, "RETRY", "KeyError('first')"),
        (1, "FAILURE", "KeyError('second')"),
    ]


@each_variant
def test_after_task_sees_a_time_limit(scene, variant):
    (after,) = notes_of(scene, scene.call(f"tests.hang.{variant}", time_limit=0.1), "after")
    assert after["state"] == "FAILURE"
    assert after["error"].startswith("TimeLimitExceeded")


def test_worker_calls_after_task_for_a_dead_child(scene):
    (after,) = notes_of(scene, scene.call("tests.crash.process.fast"), "after")
    assert (after["state"], after["pid"]) == ("FAILURE", scene.workers[0].pid)
    assert after["error"].startswith("WorkerLostError")


@pytest.mark.parametrize("variant", ["green.fast", "process.hooked"])
def test_expired_task_is_only_reported_as_skipped(scene, variant):
    result = scene.call(f"tests.add.{variant}", 1, 2, expires=-1)
    wait_until(lambda: result.state == "REVOKED")
    assert [(line["event"], line["state"]) for line in scene.notes(result)] == [("skipped", "REVOKED")]
    scene.workers[0].wait_for_line(f"{result.id}]: its hook Broken.on_skipped failed")


class AfterOnly(TaskMiddleware):
    def after_task(self, call, outcome):
        pass


class Misspelled(TaskMiddleware):
    def after_tasks(self, call, outcome):
        pass


class NeedsArgument(AfterOnly):
    def __init__(self, url):
        self.url = url


def test_only_overridden_hooks_are_on_the_message_path():
    stack = MiddlewareStack()
    stack.use([ProjectMiddleware(AfterOnly(), None)])
    assert [name for name in stack.new.__slots__ if getattr(stack.new, name)] == ["after_run"]


def test_every_invalid_class_is_reported():
    expected = {
        "nowhere:Audit": "ModuleNotFoundError",
        "json:JSONDecoder": "TaskMiddleware: TypeError: got <class",
        f"{__name__}:Misspelled": "has no hooks: define at least one of before_task, after_task, on_skipped",
        f"{__name__}:NeedsArgument": "takes no arguments (missing a required argument: 'url')",
    }
    with pytest.raises(SettingsError) as caught:
        find_middleware([*expected, f"{__name__}:AfterOnly"])
    for (name, text), problem in zip(expected.items(), caught.value.problems, strict=True):
        assert problem.startswith(f"[worker] middleware: {name}: ")
        assert text in problem


@pytest.mark.parametrize(("given", "text"), [(AfterOnly, "expects an instance"), (Misspelled(), "has no hooks")])
def test_add_middleware_rejects_what_would_never_be_called(given, text):
    with pytest.raises(TypeError, match=text):
        App("shop", set_as_current=False).add_middleware(given)


AUDIT = """
import greenworker
app = greenworker.App("shop")

class Fails(greenworker.TaskMiddleware):
    def __init__(self):
        raise KeyError("AUDIT_URL")

    def before_task(self, call):
        pass
"""


@pytest.mark.full
@pytest.mark.parametrize(
    ("command", "name", "text"),
    [("check-config", "Absent", "expected module:Class"), ("worker", "Fails", "its constructor failed: KeyError")],
)
def test_invalid_setting_is_a_configuration_error(tmp_path, command, name, text):
    (tmp_path / "audit.py").write_text(AUDIT)
    (tmp_path / "shop.ini").write_text(f"[worker]\napp = audit\nmiddleware = audit:{name}\n")
    done = run(tmp_path, command, "-C", "shop.ini")
    assert done.returncode == EXIT_CONFIG, done.stderr
    assert f"[worker] middleware: audit:{name}: {text}" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.full
def test_module_that_imports_django_models_is_valid_until_the_app_is_imported(tmp_path):
    (tmp_path / "audit.py").write_text("from django.contrib.auth.models import User\n")
    (tmp_path / "shop.ini").write_text("[worker]\nmiddleware = audit:Audit\n")
    done = run(tmp_path, "check-config", "-C", "shop.ini")
    assert done.returncode == 0, done.stderr
