"""A command that cannot write its output exits with a one-line error and a distinct code, buffered or not."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from greenworker.errors import EXIT_CONFIG, EXIT_OK, EXIT_OUTPUT

FULL = "greenworker: cannot write the output: No space left on device\n"


def run(command: str, folder: Path, **environ: str) -> tuple[int, str]:
    """Run a shell command with this package as ``greenworker``. Return the exit code and the combined output."""
    line = command.replace("greenworker", f"{sys.executable} -m greenworker")
    environment = {**os.environ, "STATE_DIRECTORY": str(folder), **environ}
    done = subprocess.run(
        ["bash", "-c", line],
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=30,
        check=False,
    )
    return done.returncode, done.stdout


@pytest.mark.full
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_full_disk_exits_with_output_error(unbuffered: str, tmp_path: Path) -> None:
    assert run("greenworker print-config 2>&1 >/dev/full", tmp_path, PYTHONUNBUFFERED=unbuffered) == (EXIT_OUTPUT, FULL)


def test_help_on_full_disk_exits_with_output_error(tmp_path: Path) -> None:
    assert run("greenworker status --help 2>&1 >/dev/full", tmp_path) == (EXIT_OUTPUT, FULL)


def test_error_keeps_exit_code_when_stderr_is_unwritable(tmp_path: Path) -> None:
    assert run("greenworker worker -A nowhere:app >/dev/full 2>&1", tmp_path) == (EXIT_CONFIG, "")


def test_broken_pipe_exits_successfully(tmp_path: Path) -> None:
    code, output = run("greenworker print-config | head -n 0; exit ${PIPESTATUS[0]}", tmp_path)
    assert (code, output) == (EXIT_OK, "")


def test_closed_standard_streams_are_tolerated(tmp_path: Path) -> None:
    assert run("greenworker check-config <&- >&- 2>&-", tmp_path) == (EXIT_OK, "")


@pytest.mark.full
@pytest.mark.parametrize("command", ["check-config", "print-config"])
def test_unencodable_characters_are_escaped(command: str, tmp_path: Path) -> None:
    code, text = run(f"greenworker {command} -Q café", tmp_path, PYTHONIOENCODING="ascii", PYTHONUTF8="0")
    assert code == EXIT_OK
    assert r"caf\xe9" in text


def test_a_line_is_one_write_so_that_processes_do_not_interleave() -> None:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)  # keeps the boundaries of writes
    source = "from greenworker.cli.output import announce, print_stderr; announce('out'); print_stderr('err')"
    with ours, theirs:
        subprocess.run([sys.executable, "-u", "-c", source], stdout=theirs, stderr=theirs, check=True, timeout=60)
        assert [ours.recv(100), ours.recv(100)] == [b"out\n", b"err\n"]
