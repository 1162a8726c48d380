"""Ctrl-C ends a command without a traceback, also while it still imports what it needs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from greenworker.errors import EXIT_INTERRUPTED
from tests.support.programs import load_program

# The signal comes at the first import of a module, which is a moment that a test can name.
PROGRAM = load_program("interrupt/program")


@pytest.mark.parametrize("module", ["greenworker.cli.main", "greenworker.cli.commands.status", "kombu"])
def test_ctrl_c_while_a_command_imports(module: str) -> None:
    program = PROGRAM.replace("sys.argv[1]", repr(module))
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (EXIT_INTERRUPTED, "", "")
