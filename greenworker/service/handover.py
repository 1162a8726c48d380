"""The handover of a node from one supervised worker process to the next, during a reload or recycle.

The new process starts while the old one still runs, and has the same node name and state file from the start. Rules:

* Once the new process consumes, the old one is *replaced*. It leaves the cluster without announcing it, and answers
  remote control under another name until its tasks have finished.
* Exclusive resources pass to the new one only when the old one has exited: the node's queue for commands,
  and the files and ports that a Celery project sets up in ``worker_ready``.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterable, Mapping

logger = logging.getLogger(__name__)

HANDOVER_VARIABLE = "_GREENWORKER_HANDOVER"  # environment variable: see ``handover_environ``


def handover_environ(number: int, pids: Iterable[int], name: str) -> dict[str, str]:
    """Return the environment for the successor of the processes ``pids``, which are the node ``name``.

    ``number`` is one that none of them has.
    """
    return {HANDOVER_VARIABLE: f"{number} {','.join(map(str, pids))} {name}"}


class Handover:
    """This process's part in the handovers of its node. Thread-safe.

    ``name`` is the node name of its predecessors, or "". ``replaced`` is set once a successor has its name.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._number, pids, self.name = environ.get(HANDOVER_VARIABLE, "0  ").split(" ", 2)
        self.replaced = False
        self._predecessors = [int(pid) for pid in pids.split(",") if pid]  # those that have not exited
        self._waiting: list[Callable[[], object]] = []
        self._lock = threading.Lock()

    @property
    def pending(self) -> bool:
        """Whether this process has not taken over from its predecessors."""
        return bool(self._predecessors)

    def shares(self, hostname: str) -> bool:
        """Return whether a predecessor still holds the name ``hostname``."""
        return self.pending and hostname == self.name

    def mailbox_name(self, hostname: str) -> str:
        """Return the name for this process's queue of commands."""
        return hostname.replace("@", f".new-{self._number}@", 1) if self.shares(hostname) else hostname

    def reply_name(self, hostname: str) -> str:
        """Return the name under which this process answers remote control."""
        return hostname.replace("@", f".old-{os.getpid()}@", 1) if self.replaced else hostname

    def when_done(self, call: Callable[[], object]) -> None:
        """Invoke ``call`` now, or in another thread once the predecessors have exited, unless replaced by then."""
        with self._lock:
            if self._predecessors:
                self._waiting.append(call)
                return
        call()

    def check(self) -> None:
        """Take over if the predecessors have exited. Call whenever a worker process may have exited."""
        with self._lock:
            if self.replaced or not self._predecessors:
                return
            self._predecessors = [pid for pid in self._predecessors if process_exists(pid)]
            if self._predecessors:
                return
        logger.debug("The previous worker process has exited; taking over")
        for call in self._waiting:
            threading.Thread(target=call, name="handover", daemon=True).start()


def process_exists(pid: int) -> bool:
    """Return whether a process of this service has not been reaped yet."""
    try:
        os.kill(pid, 0)
    except OSError:  # it is gone, or another user's process has its pid by now
        return False
    return True
