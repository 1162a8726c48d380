"""A Celery project's logging setup combined with the worker's: no line is lost or duplicated, in any format."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping

import pytest

from tests.support.programs import load_program

PROGRAM = load_program("celery_project_logs/program")
LINES = ["task", "shop", "greenworker.task", "celery.app.trace"]


PROJECTS = {
    "nothing": "",
    "sets up": "signals.setup_logging.connect(lambda **_: logging.config.dictConfig(OWN), weak=False)",
    "wants nothing": "signals.setup_logging.connect(lambda **_: None, weak=False)",
    "changes handlers": "signals.after_setup_logger.connect(change); signals.after_setup_task_logger.connect(change)",
    "not hijacked": "app.conf.worker_hijack_root_logger = False; logging.config.dictConfig(OWN)",
    "hijacked": "logging.config.dictConfig(OWN)",
    "keeps loggers": "logging.config.dictConfig({**OWN, 'disable_existing_loggers': False})",
    "formats": "app.conf.update(worker_log_format='all %(message)s', worker_task_log_format='tasks %(message)s')",
}


def _format_and_message(line: str) -> tuple[str, str]:
    if line.startswith("{"):
        return "json", json.loads(line)["message"]
    kind, *_, message = line.split()
    return "celery" if line.startswith("[") else kind, message


@pytest.fixture(scope="module")
def logs() -> Mapping[str, list[tuple[str, str]]]:
    """The format and message of each logged line, by project."""
    program = [sys.executable, "-c", PROGRAM, json.dumps(PROJECTS)]
    done = subprocess.run(program, capture_output=True, text=True, timeout=30, check=True)
    found: dict[str, list[tuple[str, str]]] = {}
    for line in done.stderr.splitlines():
        kind, _, text = line.partition(" ")
        if kind == "#":
            lines = found[text] = []
        else:
            lines.append(_format_and_message(line))
    return found


@pytest.mark.parametrize(
    ("project", "formats"),
    [
        ("nothing", ["celery"] * 4),
        ("sets up", ["own", "own", "own", None]),
        ("wants nothing", ["json"] * 4),
        ("changes handlers", ["celery.task", "root", "root", "root"]),
        ("not hijacked", ["celery", "own", "own", None]),  # as in Celery, whose task loggers do not propagate
        ("hijacked", ["celery", "celery", "celery", None]),  # as in Celery, which removes the root logger's handlers
        ("keeps loggers", ["celery"] * 4),
        ("formats", ["tasks", "all", "all", "all"]),
    ],
)
def test_each_line_is_logged_once(project: str, formats: list, logs: Mapping[str, list[tuple[str, str]]]) -> None:
    """None stands for an INFO line of celery.app.trace after dictConfig has disabled it, which Celery omits too."""
    assert logs[project] == [(kind, line) for kind, line in zip(formats, LINES, strict=True) if kind]


@pytest.mark.full
def test_a_broken_setup_logging_receiver_is_fatal_only_if_it_is_in_celery() -> None:
    broken = "signals.setup_logging.connect(lambda **_: 1 / 0, weak=False)"
    older = "sys.modules[set_up_project_logging.__module__].CELERY_VERSION = (5, 6, 3)"
    program = [sys.executable, "-c", PROGRAM, json.dumps({"5.7": broken, "5.6": f"{broken}; {older}"})]
    new, old = subprocess.run(program, capture_output=True, text=True, timeout=30, check=True).stderr.split("# 5.6")
    assert "ZeroDivisionError" in old
    assert ['"message": "shop"' in output for output in (new, old)] == [False, True]
