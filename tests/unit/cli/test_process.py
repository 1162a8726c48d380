"""Process-level options of the worker: node name placeholders in paths, the pid file and the log file."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from greenworker.cli.process import LogFile, node_path, pid_file
from greenworker.errors import UsageError


@pytest.mark.parametrize(
    ("template", "path"),
    [
        ("/run/%n.pid", "/run/w1.pid"),
        ("/log/%n%I.log", "/log/w1.log"),
        ("%h-%d-%p-%i", "a.example.org-example.org-w1@a.example.org-0"),
        ("100%%n", "100%n"),
    ],
)
def test_node_name_placeholders_expand_in_path(template: str, path: str) -> None:
    assert node_path(template, "w1@a.example.org") == path


def test_pid_file_is_written_on_entry_and_removed_on_exit(tmp_path: Path) -> None:
    path = tmp_path / "w.pid"
    path.write_text("garbage")
    with pid_file(str(path)):
        assert path.read_text() == f"{os.getpid()}\n"
    assert not path.exists()


def test_pid_file_is_replaced_only_if_its_process_is_dead(tmp_path: Path) -> None:
    path = tmp_path / "w.pid"
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        path.write_text(str(other.pid))
        with pytest.raises(UsageError, match=f"process {other.pid} from .* is still running"), pid_file(str(path)):
            pass
        assert path.read_text() == str(other.pid)
        other.communicate(b"\n", timeout=10)
    with pid_file(str(path)):
        assert path.read_text() == f"{os.getpid()}\n"


def test_log_file_is_reopened_after_rotation(tmp_path: Path) -> None:
    path = tmp_path / "w.log"
    path.write_text("before\n")
    log = LogFile(str(path))
    log.write("first\n")
    log.flush()
    path.rename(tmp_path / "w.log.1")
    log.write("second\n")
    log.flush()
    assert (tmp_path / "w.log.1").read_text() == "before\nfirst\n"
    assert path.read_text() == "second\n"


def test_unwritable_log_file_is_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"\[log\] file: cannot write .*/no/w.log: No such file"):
        LogFile(str(tmp_path / "no" / "w.log"))
