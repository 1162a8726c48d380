"""scripts/test reruns failed tests only if all of them are marked ``timing``."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository.reruns import RERUN
from tests.support.worker import REPOSITORY

SAMPLES = "tests/support/repository/failing_tests.py"


@pytest.mark.parametrize(
    ("names", "options", "exit_code"),
    [
        (["test_marked", "test_passes"], ["-n", "1"], RERUN),
        (["test_marked", "test_unmarked"], [], pytest.ExitCode.TESTS_FAILED),
        (["test_marked_with_a_broken_fixture"], [], pytest.ExitCode.TESTS_FAILED),
        (["test_marked", "test_unmarked"], ["--exitfirst"], pytest.ExitCode.TESTS_FAILED),
    ],
    ids=["marked", "unmarked", "fixture", "stopped early"],
)
def test_only_timing_failures_ask_for_a_rerun(
    names: list[str], options: list[str], exit_code: int, tmp_path: Path
) -> None:
    plugins = ["-p", "tests.support.repository.reruns", "-p", "xdist", "-p", "pytest_timeout", "-p", "no:cacheprovider"]
    command = [sys.executable, "-m", "pytest", "--noconftest", *plugins, *options]
    command += [f"--basetemp={tmp_path}"]  # or it deletes the directories of earlier runs, which can take minutes
    command += [f"{SAMPLES}::{name}" for name in names]
    environ = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # starts faster
    done = subprocess.run(command, cwd=REPOSITORY, env=environ, capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == exit_code, done.stdout + done.stderr
    listed = [line for line in done.stdout.splitlines() if line.startswith("RERUN")]
    assert listed == ([f"RERUN {SAMPLES}::test_marked"] if exit_code == RERUN else [])
