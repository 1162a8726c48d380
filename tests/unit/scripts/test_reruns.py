"""scripts/test reruns failed tests only if all of them were merely too slow."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.runner.reruns import RERUN
from tests.support.worker import REPOSITORY

SAMPLES = "tests/support/runner/failing_tests.py"
SLOW = ["test_slow", "test_slow_block", "test_slow_then_skipped"]


def run(tmp_path: Path, names: list[str], *options: str) -> subprocess.CompletedProcess[str]:
    plugins = ["-p", "tests.support.runner.reruns", "-p", "xdist", "-p", "pytest_timeout", "-p", "no:cacheprovider"]
    command = [sys.executable, "-m", "pytest", "--noconftest", *plugins, *options]
    command += [f"--basetemp={tmp_path}"]  # or it deletes the directories of earlier runs, which can take minutes
    command += [f"{SAMPLES}::{name}" for name in names]
    environ = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # starts faster
    return subprocess.run(command, cwd=REPOSITORY, env=environ, capture_output=True, text=True, timeout=50, check=False)


def listed(word: str, output: str) -> list[str]:
    return re.findall(rf"^{word} {SAMPLES}::(\w+)", output, re.MULTILINE)


def test_slow_tests_ask_for_a_rerun(tmp_path: Path) -> None:
    done = run(tmp_path, [*SLOW, "test_passes"], "-n", "1")
    assert done.returncode == RERUN, done.stdout + done.stderr
    assert listed("RERUN", done.stdout) == SLOW
    assert "TooSlow: seconds: expected at most 1, got 2" in done.stdout


def test_no_other_failure_counts_as_slow_or_is_rerun(tmp_path: Path) -> None:
    failing = ["test_slow", "test_slow_then_loses_a_task", "test_waits_in_vain"]
    done = run(tmp_path, [*failing, "test_slow_teardown", "test_passes"])
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert listed("FAILED", done.stdout) == failing
    assert listed("ERROR", done.stdout) == ["test_slow_teardown"]
    assert listed("SLOW", done.stdout) == ["test_slow"]
    assert "It was also too slow: seconds" in done.stdout


def test_run_that_stopped_early_is_not_rerun(tmp_path: Path) -> None:
    done = run(tmp_path, ["test_slow", "test_waits_in_vain"], "--exitfirst")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert listed("RERUN", done.stdout) == []
