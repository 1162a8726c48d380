"""Runs a worker or beat in the background, for ``--detach``.

The command spawns a copy of itself, because a fork would duplicate green threads and lose those of APM agents. The copy
lets go of the caller's output before it imports the project, whose helper processes would keep that open. It reports
its progress and its errors through a pipe, which a supervisor shares with its first workers.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence

from greenworker.base.readable import wait_readable
from greenworker.cli.output import print_stderr
from greenworker.cli.process import STDERR, STDOUT, Invocation, node_path
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE, GreenworkerError, UsageError

DETACHED_VARIABLE = "_GREENWORKER_DETACHED"  # the pipe to the waiting command; empty once that has been released
START_TIMEOUT = 60.0  # below the 90 s that systemd gives a forking service
BROKER_TIMEOUT = 10.0  # for a worker that has loaded its project; an unavailable broker is no failed start
POLL_INTERVAL = 0.1
# The marks in the pipe. Everything else is the text of an error.
LOADED = b"\1"
NO_LOG = b"\2"
READY = b"\3"


def should_detach(namespace: argparse.Namespace) -> bool:
    """Return whether ``--detach`` was given, and this process is not in the background yet."""
    return bool(namespace.detach) and DETACHED_VARIABLE not in os.environ


def spawn_detached() -> int:
    """Run this command in the background. Return 0 once it has started, or its exit code if it fails to."""
    reader, writer = os.pipe()
    process = Invocation.current().spawn({DETACHED_VARIABLE: str(writer)}, [writer])
    os.close(writer)
    report = _read_report(reader, process)
    exit_code = process.poll()
    if exit_code:
        errors = report.translate(None, LOADED + NO_LOG + READY).decode(errors="replace")
        ending = f"was killed by signal {-exit_code}" if exit_code < 0 else f"exited with code {exit_code}"
        print_stderr(f"{errors}greenworker: process {process.pid} {ending} while it was starting")
        return EXIT_SOFTWARE if exit_code < 0 else exit_code
    if NO_LOG in report:
        print_stderr("greenworker: warning: --detach discards the log; add --logfile FILE to keep it")
    if exit_code is None and READY not in report:
        print_stderr(f"greenworker: process {process.pid} is still starting, and continues in the background")
    return EXIT_OK


def _read_report(reader: int, process: subprocess.Popen[bytes]) -> bytes:
    """Read until the process is ready, exits or takes too long. A helper may hold the pipe, so it need never end."""
    report = b""
    deadline = time.monotonic() + START_TIMEOUT
    while READY not in report and time.monotonic() < deadline:
        has_exited = process.poll() is not None
        is_readable = wait_readable([reader], 0)
        chunk = os.read(reader, 65_536) if is_readable else b""
        report += chunk
        if LOADED in chunk:
            deadline = min(deadline, time.monotonic() + BROKER_TIMEOUT)
        if not chunk:
            if has_exited:
                break
            time.sleep(POLL_INTERVAL)
    return report


@contextlib.contextmanager
def detached_output(invocation: Invocation, log_file: str | None, node: str) -> Iterator[None]:
    """If a command waits for this process, discard stdout, append stderr to the log, and pass on the block's error."""
    if not os.environ.pop(DETACHED_VARIABLE, ""):  # removed, since a task may start a detached worker of its own
        yield
        return
    sys.stdout.flush()
    _redirect(STDOUT, os.devnull)
    _redirect(STDERR, node_path(log_file or os.devnull, node))
    try:
        yield
    except Exception as exc:
        text = f"{exc}\n" if isinstance(exc, GreenworkerError) else traceback.format_exc()
        _report(invocation, text.encode(errors="replace"))
        raise


def report_loaded(invocation: Invocation, log_file: str | None) -> None:
    """Tell a waiting command that the project is loaded, and the settings are final."""
    _report(invocation, LOADED if log_file else LOADED + NO_LOG)


def finish_detaching(invocation: Invocation) -> None:
    """Let a waiting command return."""
    _report(invocation, READY)
    close_report(invocation)


def close_report(invocation: Invocation) -> None:
    """Report nothing more to a waiting command."""
    if pipe := invocation.environ.get(DETACHED_VARIABLE):
        invocation.environ[DETACHED_VARIABLE] = ""  # restarts and later workers must not detach again
        os.close(int(pipe))


def spawn_worker(
    invocation: Invocation, environ: Mapping[str, str], descriptors: Sequence[int]
) -> subprocess.Popen[bytes]:
    """Like ``Invocation.spawn``, and let the worker report to a waiting command."""
    if pipe := invocation.environ.get(DETACHED_VARIABLE):
        descriptors = [*descriptors, int(pipe)]
    return invocation.spawn(environ, descriptors)


def _report(invocation: Invocation, data: bytes) -> None:
    if pipe := invocation.environ.get(DETACHED_VARIABLE):
        with contextlib.suppress(BrokenPipeError):  # the command has stopped waiting
            os.write(int(pipe), data)


def _redirect(descriptor: int, path: str) -> None:
    try:
        opened = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    except OSError as exc:
        raise UsageError(f"[log] file: cannot write {path}: {exc.strerror}") from None
    os.dup2(opened, descriptor)
    os.close(opened)
