"""Interfaces of cluster-wide stores: revoked tasks, and redelivered tasks that are running.

**Revoked tasks** are stored for workers that start later or were disconnected when a revoke was broadcast. A revoke is
stored first and then broadcast. On every connect, a worker starts listening first and then reads the store. With this
order it cannot miss a revoke.

**Start records of redelivered tasks** show what was running in a process that died. A record is written before the task
starts and deleted when it finishes, so a record that outlives its process means that the process died during the task.
Records are stored where the most workers can read them: in Redis if it is the broker or the result store, otherwise in
a file.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Protocol

from greenworker.base import units
from greenworker.base.clock import boot_id
from greenworker.base.records import record

# RevokeStore topics: revoked tasks, and the control commands that were sent to all nodes (protocol/control_state.py).
REVOKED, CONTROL_STATE = "revoked", "orders"
MAX_REVOKES = 50_000  # ids per store, and as many stamps; beyond that the oldest are dropped


@record
class RevokedTasks:
    """Tasks that must not run, by id and by stamp (``header=value``), oldest first."""

    ids: Sequence[str] = ()
    stamps: Sequence[str] = ()


class RevokeStore(Protocol):
    """The revokes stored on one broker. Calls are rare, so each opens its own connection.

    Both methods raise BrokerError (or StateFolderError for the embedded broker) if they fail or take longer than
    ``timeout`` seconds.
    """

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        """Add ``revokes`` and wait until the broker has stored them."""

    def read(self, timeout: float) -> RevokedTasks:
        """Return all stored revokes."""


class NullRevokeStore:
    """For brokers that cannot store revokes. Only workers that are connected at the time learn of a revoke."""

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        """Do nothing."""

    def read(self, timeout: float) -> RevokedTasks:
        return RevokedTasks()


START_RECORD_TTL = 7 * units.DAY  # a record that is neither deleted nor read expires after this long


@record
class StartRecord:
    """The record that a task was started in ``process``.

    * ``deaths``: how many earlier processes died while the task was running. It is one less if the death of ``process``
      should not count because another task caused it.
    * ``alone``: whether the task was the only suspect in the process (see execution/scheduling/gates/quarantine).
    """

    deaths: int
    alone: bool
    process: str


class StartLog(Protocol):
    """Storage for start records. A ``key`` consists of a task's id and retry count.

    Safe to call from any greenlet or thread. Every method may raise BrokerError or StateFolderError.
    """

    def find(self, key: str) -> StartRecord | None:
        """Return the record for ``key``, or None."""

    def write(self, key: str, start: StartRecord) -> None:
        """Write a record. It is on disk or in Redis when this returns."""

    def delete(self, key: str) -> None:
        """Delete the record, because the task has finished (with any outcome) and its process survived."""

    def close(self) -> None:
        """Close the connection or file. Any other method reopens it. Idempotent."""


@cache
def this_process() -> str:
    """Return a globally unique name for this process: host, boot id, pid and start time."""
    return f"{socket.gethostname()} {boot_id()} {os.getpid()} {_started_at(os.getpid())}"


def dead_process() -> str:
    """Return a name like those of ``this_process``, for a child of it that has died."""
    return f"{socket.gethostname()} {boot_id()} {os.getpid()} child"


def is_alive(process: str) -> bool:
    """Return whether the named process is still running on this machine.

    A process on another machine counts as dead: if it still held its messages, the broker would not have redelivered
    them to us.
    """
    host, boot, pid, started_at = process.split(" ")
    return (host, boot) == (socket.gethostname(), boot_id()) and _started_at(int(pid)) == started_at != ""


def _started_at(pid: int) -> str:
    """Return the process's start time in ticks since boot (field 22 of /proc/PID/stat), or "" if it has exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]
    except (OSError, IndexError):
        return ""
