"""What a process that a task forks can do with the sockets that it inherits."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.programs import PROGRAMS


@pytest.mark.parametrize("how", ["dup2", "fdopen"])
def test_a_socket_that_is_used_as_a_file_loses_nothing(how: str) -> None:
    command = [sys.executable, PROGRAMS / "child_processes/socket_as_file.py", how]
    assert subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout == "5000000\n"
