"""Tracks the programs that a task starts with ``subprocess.Popen``, and kills them when the task is killed.

Rule: a process is identified by its id and its start time, because ids are reused. Holding on to the Popen object
instead would keep its pipes open.
"""

from __future__ import annotations

import functools
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

from greenworker.base.resources import child_pids
from greenworker.errors import StopTask
from greenworker.execution.request import Request, current_request

PRUNE_INTERVAL = 100  # processes that a task starts between two checks for those that have exited
SESSION, START_TIME = 3, 19  # fields of /proc/PID/stat, counted from the one after the name


def track_subprocesses() -> None:
    """Make ``Popen`` record each new process in the request that starts it. Idempotent."""
    popen: Any = subprocess.Popen
    init = popen.__init__
    if hasattr(init, "greenworker_tracks"):
        return

    @functools.wraps(init)
    def tracking(process: Any, *args: Any, **kwargs: Any) -> None:
        try:
            init(process, *args, **kwargs)
        except StopTask:  # starting a process yields, and the task will never get hold of this one
            _kill([process.pid] if getattr(process, "pid", None) and process.returncode is None else [])
            raise
        if (request := current_request()) is not None:
            _record(request, process.pid)

    tracking.greenworker_tracks = True  # type: ignore[attr-defined]
    popen.__init__ = tracking


def _record(request: Request, pid: int) -> None:
    known = request.subprocesses
    if len(known) % PRUNE_INTERVAL == 0:
        known = tuple(each for each in known if _start_time(each[0]) == each[1])
    started = _start_time(pid)
    request.subprocesses = known if started is None else (*known, (pid, started))


def kill_subprocesses(request: Request) -> None:
    """Send SIGKILL to the task's subprocesses and their descendants, except those in a session of their own.

    Call this at the moment when the body is interrupted. Any earlier, it could see its process exit and succeed. Any
    later, ``with Popen(...)`` would wait for the process, and ``subprocess.run`` would kill only the shell and orphan
    its children. Takes no lock, so a signal handler may call it.
    """
    known, request.subprocesses = request.subprocesses, ()
    _kill([pid for pid, started in known if _start_time(pid) == started])


def _kill(pids: list[int]) -> None:
    while pids:
        pid = pids.pop()
        pids += [child for child in child_pids(pid) if _start_time(child) is not None]
        with suppress(ProcessLookupError, PermissionError):  # it has exited, or runs as another user
            os.kill(pid, signal.SIGKILL)


def _start_time(pid: int) -> bytes | None:
    """Return when a process started, or None if it is gone or has left the worker's session."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    return fields[START_TIME] if fields and int(fields[SESSION]) == os.getsid(0) else None
