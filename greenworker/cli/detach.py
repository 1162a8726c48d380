"""Runs a worker or beat in the background, for ``--detach``.

The command spawns a copy of itself, because a fork would duplicate green threads and lose those of APM agents. The copy
keeps the caller's output until it has loaded its settings and project, so that the caller sees those errors.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import select
import sys

from greenworker.cli.output import print_stderr
from greenworker.cli.process import STDERR, STDOUT, Invocation, node_path
from greenworker.errors import EXIT_OK, EXIT_SOFTWARE

DETACHED_VARIABLE = "_GREENWORKER_DETACHED"  # the pipe to the waiting command; empty once that has been released
START_TIMEOUT = 60.0  # below the 90 s that systemd gives a forking service


def should_detach(namespace: argparse.Namespace) -> bool:
    """Return whether ``--detach`` was given, and this process is not in the background yet."""
    return bool(namespace.detach) and DETACHED_VARIABLE not in os.environ


def spawn_detached() -> int:
    """Run this command in the background. Return 0 once it has started, or its exit code if it fails to."""
    reader, writer = os.pipe()
    process = Invocation.current().spawn({DETACHED_VARIABLE: str(writer)}, [writer])
    os.close(writer)
    readable, _, _ = select.select([reader], [], [], START_TIMEOUT)
    if not readable and process.poll() is None:
        print_stderr(f"greenworker: process {process.pid} is still starting, and continues in the background")
        return EXIT_OK
    if readable and os.read(reader, 1):
        return EXIT_OK
    exit_code = process.wait(START_TIMEOUT)
    if exit_code < 0:
        print_stderr(f"greenworker: signal {-exit_code} killed process {process.pid} while it was starting")
        return EXIT_SOFTWARE
    return exit_code


def finish_detaching(invocation: Invocation, log_file: str | None, node: str) -> None:
    """Let a waiting ``spawn_detached`` return. From then on, discard stdout, and append stderr to the log file.

    Call this before starting other processes, which would keep the caller's output open.
    """
    pipe = os.environ.pop(DETACHED_VARIABLE, "")  # a task may start a detached worker of its own
    if not pipe:
        return
    invocation.environ[DETACHED_VARIABLE] = ""  # restarts and supervised workers must not detach again
    if log_file is None:
        print_stderr("greenworker: warning: --detach discards the log; add --logfile FILE to keep it")
    sys.stdout.flush()
    _redirect(STDOUT, os.devnull)
    _redirect(STDERR, node_path(log_file or os.devnull, node))
    with contextlib.suppress(BrokenPipeError):  # the command has stopped waiting
        os.write(int(pipe), b".")
    os.close(int(pipe))


def _redirect(descriptor: int, path: str) -> None:
    opened = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    os.dup2(opened, descriptor)
    os.close(opened)
