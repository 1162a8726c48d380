"""A task's two log lines carry its id and name as fields, although they are written outside the task's context."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Iterator

import pytest

from greenworker.app.context import worker_context
from greenworker.execution.middleware.reporting import TaskLog
from greenworker.execution.outcome import Failed, Outcome, Requeued, Succeeded
from greenworker.green.backends import get_backend
from greenworker.service.logs import set_up
from greenworker.settings.model import LogSettings
from tests.support.execution.fakes import make_request


@pytest.fixture(autouse=True)
def root_as_it_was() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    yield
    root.handlers[:], root.level = handlers, level


def logged(log_format: str, outcome: Outcome) -> list[str]:
    """Return the lines that a worker logs for one task."""
    assert worker_context() is None
    stream = io.StringIO()
    set_up(LogSettings(format=log_format, level="INFO"), get_backend("threads"), stream)
    log, request = TaskLog(logging.INFO), make_request()
    request.runtime = 0.5
    log.on_received(request)
    log.on_outcome(request, outcome)
    return stream.getvalue().splitlines()


@pytest.mark.parametrize("outcome", [Succeeded(4), Failed(ValueError("wrong"), "Traceback ..."), Requeued()])
def test_json_lines_include_task_id_and_name(outcome: Outcome) -> None:
    lines = [json.loads(line) for line in logged("json", outcome)]
    assert [(line["task_id"], line["task_name"]) for line in lines] == [("id-1", "tests.add")] * 2
    assert lines[0]["message"] == "Task tests.add[id-1] received"


def test_text_lines_name_the_task_once() -> None:
    received, done = logged("text", Succeeded(4))
    assert received.endswith(" greenworker.task: Task tests.add[id-1] received")
    assert done.endswith(" greenworker.task: Task tests.add[id-1] succeeded in 0.500s: 4")
