"""Subprocesses and forks in a patched process, and the use of inherited sockets after a fork."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.greenproc import green_pools, pool_scene
from tests.support.programs import PROGRAMS, load_program


@green_pools
def test_processes_and_pipes_behave_as_unpatched(pool: str) -> None:
    pool_scene(pool, load_program("child_processes/standard_behavior"))


@pytest.mark.parametrize("how", ["dup2", "fdopen"])
def test_socket_used_as_file_loses_no_data(how: str) -> None:
    command = [sys.executable, PROGRAMS / "child_processes/socket_as_file.py", how]
    assert subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout == "5000000\n"


@pytest.mark.full
@pytest.mark.every_environment
@green_pools
@pytest.mark.parametrize(
    "use",
    [
        "wait_for_any_child",
        "handle_sigchld",
        "yield_in_communicate",
        "send_input_in_large_pieces",
        "poll_one_pipe_in_two_threads",
        "get_a_native_lock_from_a_manager",
    ],
)
def test_rare_use_of_processes(pool: str, use: str) -> None:
    pool_scene(pool, load_program("child_processes/rare_behavior"), use)
