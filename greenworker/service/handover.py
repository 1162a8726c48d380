"""The handover of a node from one supervised worker process to the next, during a reload or recycle.

The new process starts while the old one still runs, and has the same node name and state file from the start. Rules:

* In a reload, the new process is on *standby* until all others of its generation are ready too. It takes no task, is
  unknown to the cluster, and answers remote control under another name.
* Once the new process consumes, the old one is *replaced*. It leaves the cluster without announcing it, and answers
  remote control under another name until its tasks have finished.
* Exclusive resources pass to the new one only when the old one has exited: the node's queue for commands,
  and the files and ports that a Celery project sets up in ``worker_ready``.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

HANDOVER_VARIABLE = "_GREENWORKER_HANDOVER"  # environment variables: see ``handover_environ``
GENERATION_VARIABLE = "_GREENWORKER_GENERATION"
CRASHED_VARIABLE = "_GREENWORKER_CRASHED"  # not empty if the process replaces one that has crashed
STATE = 0  # in ``process_stat``, like the next one
THREADS = 17


def handover_environ(
    number: int, pids: Iterable[int], name: str, *, generation: int, is_standby: bool
) -> dict[str, str]:
    """Return the environment for the successor of the processes ``pids``, which are the node ``name``.

    ``number`` is one that none of them has.
    """
    return {
        HANDOVER_VARIABLE: f"{number} {','.join(map(str, pids))} {name}",
        GENERATION_VARIABLE: f"{generation} {is_standby:d}",
    }


class Handover:
    """This process's part in the handovers of its node. Thread-safe.

    ``name`` is the node name of its predecessors, or "". ``replaced`` is set once a successor has its name, and
    ``is_orphan`` once its supervisor has died. ``generation`` is 0 unless a supervisor counts them.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._number, pids, self.name = environ.get(HANDOVER_VARIABLE, "0  ").split(" ", 2)
        self.generation, standby = map(int, environ.get(GENERATION_VARIABLE, "0 0").split())
        self.is_standby = bool(standby)
        self.follows_crash = bool(environ.get(CRASHED_VARIABLE))
        self.replaced = self.is_orphan = False
        self._predecessors = [int(pid) for pid in pids.split(",") if pid]  # those that have not exited
        self._waiting: list[Callable[[], object]] = []
        self._lock = threading.Lock()

    @property
    def pending(self) -> bool:
        """Whether this process has not taken over from its predecessors."""
        return bool(self._predecessors or (self.is_standby and self.name))

    @property
    def predecessors(self) -> list[int]:
        """The pids of the predecessors that have not exited."""
        return list(self._predecessors)

    def speaks_for(self, hostname: str) -> bool:
        """Return whether this is the process that the cluster knows as the node ``hostname``."""
        return not (self.replaced or (self.is_standby and hostname == self.name))

    def shares(self, hostname: str) -> bool:
        """Return whether a predecessor still holds the name ``hostname``."""
        return self.pending and hostname == self.name

    def mailbox_name(self, hostname: str) -> str:
        """Return the name for this process's queue of commands."""
        return hostname.replace("@", f".new-{self._number}@", 1) if self.shares(hostname) else hostname

    def reply_name(self, hostname: str) -> str:
        """Return the name under which this process answers remote control."""
        if self.replaced or self.is_orphan:
            return hostname.replace("@", f".old-{os.getpid()}@", 1)
        return self.mailbox_name(hostname) if self.is_standby else hostname

    def when_done(self, call: Callable[[], object]) -> None:
        """Invoke ``call`` now, or in another thread once the predecessors have exited, unless replaced by then."""
        with self._lock:
            if self.pending:
                self._waiting.append(call)
                return
        call()

    def activate(self, predecessors: list[int]) -> None:
        """End the standby. The predecessors may have changed since the start, by a crash or a recycle."""
        with self._lock:
            self._predecessors = predecessors
            self.is_standby = False
        self.check()

    def check(self) -> None:
        """Take over if the predecessors have exited. Call whenever a worker process may have exited."""
        with self._lock:
            if self.replaced:
                return
            self._predecessors = [pid for pid in self._predecessors if process_exists(pid)]
            if self.pending:
                return
            waiting, self._waiting = self._waiting, []
        for call in waiting:
            threading.Thread(target=call, name="handover", daemon=True).start()


def is_temporary_name(name: str) -> bool:
    """Return whether this is a name from ``Handover.reply_name``, which disappears without notice."""
    return re.search(r"\.(old|new)-\d+@", name) is not None


def process_exists(pid: int) -> bool:
    """Return whether a process of this service has not exited. Nothing may ever reap an orphan in a container."""
    try:
        os.kill(pid, 0)
    except OSError:  # it is gone, or another user's process has its pid by now
        return False
    stat = process_stat(pid)
    return not (stat and stat[STATE] == "Z" and stat[THREADS] == "1")


def process_stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the name, or none if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return []
