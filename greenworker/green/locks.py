"""Makes file locks wait cooperatively, and exclude other tasks as they would exclude other processes.

Rules:

* Outside tasks, and in processes that tasks have forked, the kernel's own rules apply.
* They also apply in a project that has named its pool, and is not said to be thread-safe.
* In a task, ``lockf`` takes a lock of the open file (F_OFD_SETLK). A POSIX lock would belong to all tasks at once. The
  two kinds exclude each other, and both end when the file is closed.
* Tasks that share one open file take turns, whatever kind of lock and range they ask for.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from greenworker.base.current import CurrentRun, current_run
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.hub_process import HUB_PROCESS
from greenworker.green.waits import poll_until

FLOCK = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid
TYPES = {fcntl.LOCK_SH: fcntl.F_RDLCK, fcntl.LOCK_EX: fcntl.F_WRLCK, fcntl.LOCK_UN: fcntl.F_UNLCK}
WHOLE_FILE, RANGE = " FLOCK ", " OFDLCK "  # as /proc/self/fdinfo calls the two kinds


class _Holder(NamedTuple):
    run: CurrentRun
    file: tuple[int, int]  # device and inode


def patch_file_locks() -> None:
    """Replace ``fcntl.flock`` and ``fcntl.lockf``."""
    native_flock, native_lockf = fcntl.flock, fcntl.lockf
    locks = _TaskLocks()

    def flock(fd: Any, operation: int, /) -> None:
        run = _locking_run()
        if run is None:
            return native_flock(fd, operation)
        return locks.apply(run, fd, WHOLE_FILE, operation, lambda fd: native_flock(fd, operation | fcntl.LOCK_NB))

    def lockf(fd: Any, operation: int, length: int = 0, start: int = 0, whence: int = 0, /) -> Any:
        run = _locking_run()
        kind = TYPES.get(operation & ~fcntl.LOCK_NB)
        if run is None or kind is None:
            return native_lockf(fd, operation, length, start, whence)
        request = FLOCK.pack(kind, whence, start, length, 0)
        return locks.apply(run, fd, RANGE, operation, lambda fd: fcntl.fcntl(fd, fcntl.F_OFD_SETLK, request))

    fcntl.flock = flock
    if hasattr(fcntl, "F_OFD_SETLK"):
        fcntl.lockf = lockf


def _locking_run() -> CurrentRun | None:
    """Return the calling run, or None if the kernel's own rules apply."""
    if AS_IN_CELERY.is_set or os.getpid() != HUB_PROCESS.pid:
        return None
    return current_run()


class _TaskLocks:
    """Remembers which run has last locked each descriptor. Only the kernel knows if the file was closed since."""

    def __init__(self) -> None:
        self._holders: dict[tuple[int, str], _Holder] = {}  # by descriptor and kind

    def apply(self, run: CurrentRun, file: Any, kind: str, operation: int, attempt: Callable[[int], object]) -> None:
        """Lock or unlock. ``attempt`` does that to a descriptor, or raises BlockingIOError."""
        fd = file if isinstance(file, int) or not hasattr(file, "fileno") else file.fileno()
        status = os.fstat(fd)
        holder = _Holder(run, (status.st_dev, status.st_ino))
        self._holders = {key: each for key, each in self._holders.copy().items() if not each.run.ended}
        if kind == RANGE:  # a process has one set of POSIX locks on a file, however often it has opened it
            own = (key[0] for key, each in self._holders.copy().items() if each == holder and key[1] == kind)
            fd = next((each for each in own if _is_locked(each, kind, holder.file)), fd)
        try_once = partial(self._try, holder, fd, kind, attempt)
        if try_once() or operation & fcntl.LOCK_UN:  # another task's lock is not this one's to release
            return
        if operation & fcntl.LOCK_NB:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        poll_until(try_once)

    def _try(self, holder: _Holder, fd: int, kind: str, attempt: Callable[[int], object]) -> bool:
        last = self._holders.get((fd, kind), holder)
        if last.run is not holder.run and not last.run.ended and _is_locked(fd, kind, last.file):
            return False
        try:
            attempt(fd)
        except BlockingIOError:
            return False
        self._holders[fd, kind] = holder
        return True


def _is_locked(fd: int, kind: str, file: tuple[int, int]) -> bool:
    """Return whether ``fd`` still is ``file``, and holds a lock of this kind."""
    with suppress(OSError):  # it has been closed
        status = os.fstat(fd)
        return (status.st_dev, status.st_ino) == file and kind in Path(f"/proc/self/fdinfo/{fd}").read_text()
    return False
