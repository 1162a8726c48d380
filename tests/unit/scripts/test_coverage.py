"""scripts/test --coverage: lines count wherever they run, even in a process that is killed."""

from __future__ import annotations

import inspect
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from greenworker.base import resources
from scripts.lib.coverage_report import read_records
from tests.support.programs import load_program
from tests.support.repository import coverage_recorder
from tests.support.worker import REPOSITORY

# Like the .pth file, this loads the recorder before anything else, and without importing the package ``tests``.
LAUNCHER = """
import sys
sys.path.append(sys.argv.pop())
import coverage_recorder
sys.path.pop()
coverage_recorder.start()
exec(sys.stdin.read(), {})
"""


def lines_of_body(function: Callable[..., object]) -> set[int]:
    source, first = inspect.getsourcelines(function)
    return set(range(first + 1, first + len(source)))


def run_recorded(program: str, records: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", LAUNCHER, *arguments, str(Path(coverage_recorder.__file__).parent)],
        input=program,
        cwd=REPOSITORY,
        env={**os.environ, coverage_recorder.RECORDS_VARIABLE: str(records)},
        capture_output=True,
        text=True,
        timeout=60.0,
        check=False,
    )


def test_process_that_exits_saves_and_prints_nothing(tmp_path: Path) -> None:
    process = run_recorded("import logging, greenworker.base.resources; logging.StreamHandler()", tmp_path)
    assert (process.returncode, process.stderr) == (0, "")
    assert read_records(tmp_path)[resources.__file__]


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_lines_count_in_green_threads_native_threads_and_forks(pool: str, tmp_path: Path) -> None:
    process = run_recorded(load_program("coverage_recorder/everywhere"), tmp_path, pool)
    assert process.returncode == -signal.SIGKILL, process.stderr
    ran = read_records(tmp_path)[resources.__file__]
    assert ran & lines_of_body(resources.child_pids), "in a green thread"
    assert ran & lines_of_body(resources.anonymous_bytes), "in a native thread"
    assert ran & lines_of_body(resources.default_memory_budget), "in a fork that ends with os._exit"
