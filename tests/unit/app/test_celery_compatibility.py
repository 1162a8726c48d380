"""greenworker's apps, tasks and results behave like Celery's. Tests with the ``app`` fixture run against both."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import celery
import pytest

import greenworker
from greenworker import App, AsyncResult
from tests.support.app.recording import Project


@pytest.fixture(params=["celery", "greenworker"])
def app(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    """A Celery or greenworker app with one task, defined by the same code."""
    if request.param == "celery":
        made: Any = celery.Celery("alike", broker="memory://", backend="cache+memory://", set_as_current=False)
        made.task = partial(made.task, shared=False)  # or every later app in this process would get the tasks too
    else:
        broker, results = f"sqlite:///{tmp_path}/broker.db", f"sqlite:///{tmp_path}/results.db"
        made = App("alike", broker=broker, backend=results, set_as_current=False)

    @made.task(name="alike.add")
    def add(x: int, y: int = 0) -> int:
        return x + y

    yield made
    made.close()


def test_results_signatures_and_tasks_reference_their_app(app: Any) -> None:
    result = app.AsyncResult("1")
    assert (result.app, result.id, result.task_id) == (app, "1", "1")
    assert app.tasks["alike.add"].s(1).app is app
    assert app.tasks["alike.add"].app is app


def test_signature_attributes_partial_and_immutability(app: Any) -> None:
    add = app.tasks["alike.add"]
    signature = add.s(1)
    assert (signature.type.name, signature.name, signature.subtask_type) == (add.name, add.name, None)
    more = signature.partial((2,), {"y": 3}, queue="q")
    assert (tuple(more.args), more.kwargs, more.options) == ((2, 1), {"y": 3}, {"queue": "q"})
    assert (tuple(signature.args), signature.kwargs) == ((1,), {})
    signature.set_immutable(True)
    assert signature.immutable
    assert tuple(signature.clone((5,)).args) == (1,)


def test_typing_option_controls_argument_checks(app: Any) -> None:
    @app.task(typing=False, name="alike.unchecked")
    def unchecked(x: int) -> int:
        return x

    assert (app.tasks["alike.add"].typing, unchecked.typing) == (True, False)
    with pytest.raises(TypeError):
        app.tasks["alike.add"].delay(1, 2, 3)


def test_send_task_sets_reply_to() -> None:
    project = Project()
    project.app.send_task("alike.add", (1,), reply_to="somewhere")
    assert project.publisher.last.reply_to == "somewhere"


def test_request_exposes_call_arguments_and_options(app: Any) -> None:
    @app.task(bind=True, name="alike.asked")
    def asked(self: Any, x: int) -> list[Any]:
        request = self.request
        return [request.args, request.kwargs, request.id, request.retries, request.is_eager, request.headers]

    given = {"task_id": "i", "retries": 2, "headers": {"tenant": "a"}}
    args, *rest = asked.apply((1,), **given).get()
    assert (list(args), rest) == ([1], [{}, "i", 2, True, {"tenant": "a"}])


def test_request_exposes_group_id_and_index() -> None:
    app = Project().app

    @app.task(bind=True, name="alike.grouped")
    def grouped(self: Any) -> list[Any]:
        return [self.request.group, self.request.group_index]

    assert grouped.apply(group_id="g", group_index=4).get() == ["g", 4]


def test_app_accepts_celery_constructor_arguments(tmp_path: Path) -> None:
    app = App("alike", broker="amqp://h", backend=f"sqlite:///{tmp_path}/r.db", include=["os"], set_as_current=False)
    assert app.settings.results.url == f"sqlite:///{tmp_path}/r.db"
    assert app.settings.broker.url == ("amqp://h",)


def test_wait_is_alias_of_get() -> None:
    assert AsyncResult.wait is AsyncResult.get


def test_version_flag_prints_version() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "greenworker", "--version"], capture_output=True, text=True, timeout=30, check=True
    )
    assert greenworker.__version__ in done.stdout
