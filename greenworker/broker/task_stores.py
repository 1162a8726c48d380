"""The interfaces of two stores that all nodes share: of revoked tasks, and of redelivered tasks that are running.

**Revoked tasks** are kept for workers that start later or had no connection when a revoke was broadcast. A revoke is
first added to the store and then broadcast. A worker first listens for broadcasts and then reads the store, whenever it
connects. So it misses no revoke.

**Starts of redelivered tasks** show what ran in a process that has died. A record is written before the task starts and
deleted when it ends. If it is still there when its process is gone, the task was running when the process died. The
records are kept where as many workers as possible can read them: in Redis if the broker or the results store is a
Redis, else in a file.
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

REVOKED, ORDERS = (
    "revoked",
    "orders",
)  # topics of RevokeStores: tasks, and what all nodes were told (protocol/control_state)
LIMIT = 50_000  # ids, and as many stamps, that a store keeps; if there are more, it drops the oldest


@record
class RevokedTasks:
    """Tasks that must not run, by id and by stamp (``header=value``), the oldest first."""

    ids: Sequence[str] = ()
    stamps: Sequence[str] = ()


class RevokeStore(Protocol):
    """The store on one broker. Each call opens a connection of its own, since there are few calls.

    Both methods raise BrokerError (for the embedded broker also StateFolderError) if they fail, or take longer than
    ``timeout`` seconds.
    """

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        """Add ``revokes`` to the store. Returns when the broker has them."""

    def read(self, timeout: float) -> RevokedTasks:
        """All revokes in the store."""


class NoStore:
    """For brokers that cannot keep revokes: there, only workers that are connected at the time learn of one."""

    def add(self, revokes: RevokedTasks, timeout: float) -> None:
        """Does nothing."""

    def read(self, timeout: float) -> RevokedTasks:
        return RevokedTasks()


KEPT = 7 * units.DAY  # a record that was neither deleted nor read for this long is dropped


@record
class Start:
    """One record: a task was started in ``process``.

    ``deaths``: how many processes had died before that while the task ran; one less if the death of ``process`` is not
    to be counted, because another task was the cause. ``alone``: whether the task was the only
    suspect that ran in the process (see middleware/poison.py).
    """

    deaths: int
    alone: bool
    process: str


class StartLog(Protocol):
    """Where the records are kept. A ``key`` is a task's id and retries.

    Any greenlet or thread may call it. All methods may raise BrokerError or StateFolderError.
    """

    def find(self, key: str) -> Start | None:
        """The record for ``key``, if there is one."""

    def write(self, key: str, start: Start) -> None:
        """Write a record. When this returns, it is on the disk or in Redis."""

    def strike(self, key: str) -> None:
        """Delete the record, because the task has ended, in whatever way, and its process is alive."""

    def close(self) -> None:
        """Close the connection or file; a later call of another method opens it again. Harmless twice."""


@cache
def this_process() -> str:
    """A name for this process that no other process has or ever had: host, boot, pid, and when it was started."""
    return f"{socket.gethostname()} {boot_id()} {os.getpid()} {_started_at(os.getpid())}"


def is_alive(process: str) -> bool:
    """Whether the process of that name still runs on this machine.

    A process of another machine counts as dead: if it still had its messages, the broker would not have delivered them
    again, to us.
    """
    host, boot, pid, started_at = process.split(" ")
    return (host, boot) == (socket.gethostname(), boot_id()) and _started_at(int(pid)) == started_at != ""


def _started_at(pid: int) -> str:
    """When the process was started, in ticks since the boot (field 22 of /proc/PID/stat); empty if it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]
    except (OSError, IndexError):
        return ""
