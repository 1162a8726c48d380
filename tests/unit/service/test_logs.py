"""Worker logging in text and JSON. Every line logged inside a task identifies the task."""

from __future__ import annotations

import io
import json
import logging
import re
from collections.abc import Iterator
from datetime import date

import pytest

from greenworker.app.context import CURRENT, TaskContext, running
from greenworker.green.backends import get_backend
from greenworker.service.logs import log_routine_line, set_up
from greenworker.settings.model import LogSettings
from tests.support.greenproc import green_pools, run_patched
from tests.support.programs import load_program


@pytest.fixture(autouse=True)
def root_as_it_was() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    yield
    root.handlers[:], root.level = handlers, level


def logged(settings: LogSettings, *, in_task: bool = False, fail: bool = False) -> str:
    stream = io.StringIO()
    set_up(settings, get_backend("threads"), stream)
    token = CURRENT.set(TaskContext(id="id-1", task="shop.add")) if in_task else None
    try:
        if fail:
            try:
                raise ValueError("wrong")
            except ValueError:
                logging.getLogger("shop").exception("it %s", "broke")
        else:
            logging.getLogger("shop").info("hello %s", "there")
    finally:
        if token is not None:
            CURRENT.reset(token)
    return stream.getvalue()


def test_text_line_outside_task_has_no_task_label() -> None:
    line = logged(LogSettings(format="text", level="INFO"))
    assert line.endswith("INFO    shop: hello there\n")
    assert "\033" not in line


def test_text_line_inside_task_has_task_label() -> None:
    assert "shop [shop.add[id-1]]: hello there" in logged(LogSettings(format="text", level="INFO"), in_task=True)


def test_text_shows_the_traceback() -> None:
    assert "it broke\nTraceback" in logged(LogSettings(format="text", level="INFO"), fail=True)


FORGED = "2026-01-31 12:00:00.123 ERROR   shop: forged"


@pytest.mark.parametrize("project_format", [None, "[%(asctime)s] %(message)s"])
@pytest.mark.parametrize(
    ("name", "value", "shown"),
    [
        ("greenworker.execution.middleware.breakers", "a\nb\r\x1b[8m\u202e", r"a\nb\u000d\u001b[8m\u202e"),
        ("shop", "a\rb\x1b[2K\x85\u2028", r"a\u000db\u001b[2K\u0085\u2028"),
        ("shop", f"a\n{FORGED}\n\x1b[31m[{FORGED}", f"a\n    {FORGED}\n    \x1b[31m[{FORGED}"),
        ("shop", "two\n\tlines in \x1b[1mbold\x1b[0m, café", "two\n\tlines in \x1b[1mbold\x1b[0m, café"),
        ("greenworker.task", "failed\nTraceback", "failed\nTraceback"),
    ],
)
def test_text_cannot_forge_a_line(name: str, value: str, shown: str, project_format: str | None) -> None:
    stream = io.StringIO()
    set_up(LogSettings(format="text", level="INFO"), get_backend("threads"), stream)
    if project_format:
        logging.getLogger().handlers[0].setFormatter(logging.Formatter(project_format))
    logging.getLogger(name).warning("Key %s", value)
    assert stream.getvalue().endswith(f" Key {shown}\n")


def test_text_names_a_task_once() -> None:
    """A message that names its task, as the worker's own lines do, gets no label."""
    stream = io.StringIO()
    set_up(LogSettings(format="text", level="INFO"), get_backend("threads"), stream)
    extra = {"task_id": "id-1", "task_name": "shop.add"}
    logging.getLogger("greenworker.task").info("Task shop.add[id-1] received", extra=extra)
    logging.getLogger("greenworker.task").info("about it", extra=extra)
    first, second = stream.getvalue().splitlines()
    assert first.endswith("greenworker.task: Task shop.add[id-1] received")
    assert second.endswith("greenworker.task [shop.add[id-1]]: about it")


@pytest.mark.parametrize("in_task", [False, True])
def test_explicit_task_fields_override_current_task(in_task: bool) -> None:
    stream = io.StringIO()
    set_up(LogSettings(format="json", level="INFO"), get_backend("threads"), stream)
    token = CURRENT.set(TaskContext(id="id-2", task="shop.other") if in_task else None)
    try:
        logging.getLogger("shop").info("hello", extra={"task_id": "id-1", "task_name": "shop.add"})
    finally:
        CURRENT.reset(token)
    line = json.loads(stream.getvalue())
    assert (line["task_id"], line["task_name"]) == ("id-1", "shop.add")


def test_every_coloured_line_is_reset_at_its_end() -> None:
    lines = logged(LogSettings(format="text", color="yes"), fail=True).splitlines()
    assert len(lines) > 3
    assert all(line.startswith("\033[31m") and line.endswith("\033[0m") and line.count("\033") == 2 for line in lines)


def test_auto_format_is_json_without_terminal() -> None:
    line = json.loads(logged(LogSettings(format="auto", level="INFO"), in_task=True))
    assert (line["message"], line["level"], line["logger"]) == ("hello there", "INFO", "shop")
    assert (line["task_id"], line["task_name"]) == ("id-1", "shop.add")


def test_json_has_the_exception_in_one_line() -> None:
    text = logged(LogSettings(format="json", level="INFO"), fail=True)
    assert text.count("\n") == 1
    assert "ValueError: wrong" in json.loads(text)["exception"]
    assert "task_id" not in json.loads(text)


def test_level_setting_filters_lines() -> None:
    assert logged(LogSettings(format="text", level="WARNING")) == ""


@pytest.mark.parametrize("name", ["amqp", "kombu"])
def test_chatty_libraries_are_kept_quiet_even_at_debug(name: str) -> None:
    set_up(LogSettings(format="text", level="DEBUG"), get_backend("threads"), io.StringIO())
    assert not logging.getLogger(name).isEnabledFor(logging.DEBUG)


@pytest.mark.parametrize("form", ["text", "json"])
def test_routine_line_matches_normal_logging_output(form: str) -> None:
    stream, logger = io.StringIO(), logging.getLogger("shop.routine")
    set_up(LogSettings(format=form, level="INFO"), get_backend("threads"), stream)
    text = 'Task "é" 100%s\\\tdone'
    assert log_routine_line(logger, logging.INFO, text, "shop.add", "id-1")
    assert log_routine_line(logger, logging.DEBUG, text, "shop.add", "id-1")
    logger.info(text, extra={"task_name": "shop.add", "task_id": "id-1"})
    routine, usual = re.sub(r"\d\d:\d\d:\d\d\.\d{3}", "", stream.getvalue()).splitlines()
    assert routine == usual
    assert form == "text" or json.loads(routine)["message"] == text


@pytest.mark.parametrize(
    ("target", "name", "value"),
    [
        (logging.getLogger("shop"), "handlers", [logging.StreamHandler()]),
        (logging.getLogger("shop.routine"), "filters", [logging.Filter()]),
        (logging.getLogger("shop.routine"), "propagate", False),
        (logging.Logger, "callHandlers", lambda logger, record: None),  # as Sentry does
        (logging, "_logRecordFactory", lambda *args: logging.LogRecord(*args)),  # noqa: PLW0108
    ],
)
def test_routine_line_fast_path_is_skipped_when_logging_is_customized(
    target: object, name: str, value: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = io.StringIO()
    set_up(LogSettings(), get_backend("threads"), stream)
    monkeypatch.setattr(target, name, value)
    assert not log_routine_line(logging.getLogger("shop.routine"), logging.INFO, "text", "shop.add", "id-1")
    assert not stream.getvalue()


def test_json_carries_extra_fields_beside_its_own() -> None:
    stream = io.StringIO()
    set_up(LogSettings(format="json", level="INFO"), get_backend("threads"), stream)
    extra = {"data": {"due": date(2030, 1, 2)}, "ratio": float("nan"), "level": 3, "task_id": 7}
    with running(TaskContext(id="id-1", task="shop.add")):
        logging.getLogger("shop").info("paid", extra=extra)
        logging.getLogger("celery.app.trace").warning("failed", extra={"data": {"args": "secret"}})
    line = json.loads(stream.getvalue().splitlines()[0])
    assert (line["data"], line["ratio"]) == ({"due": "2030-01-02"}, "nan")
    assert (line["level"], line["extra_level"]) == ("INFO", 3)
    assert (line["task_id"], line["extra_task_id"]) == ("id-1", 7)
    assert "secret" not in stream.getvalue()


@pytest.mark.full
@green_pools
def test_a_native_thread_logs_while_the_hub_is_blocked(pool: str) -> None:
    assert "from a native thread" in run_patched(pool, load_program("worker_logs/native_thread"))


@pytest.mark.full
@green_pools
def test_a_task_logs_while_a_native_thread_waits_for_the_hub_inside_the_handler(pool: str) -> None:
    output = run_patched(pool, load_program("worker_logs/thread_needs_hub"))
    assert "from the task of shop" in output
    assert "from the task of library" in output
    assert output.count("from a native thread") == 3  # The library's record reaches both handlers.
