"""Ctrl-C exits a command without a traceback, even during its imports."""

from __future__ import annotations

import subprocess
import sys

import pytest

from greenworker.errors import EXIT_INTERRUPTED
from tests.support.programs import load_program

# The program sends the signal when the given module is first imported, which makes the timing deterministic.
PROGRAM = load_program("interrupt/program")


@pytest.mark.parametrize("module", ["greenworker.cli.main", "greenworker.cli.commands.status", "kombu"])
def test_ctrl_c_during_import_exits_silently(module: str) -> None:
    program = PROGRAM.replace("sys.argv[1]", repr(module))
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (EXIT_INTERRUPTED, "", "")
