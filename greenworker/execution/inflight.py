"""The in-flight file: a record of what a worker process has taken from the broker, which survives its crash.

Each process has its own file in the state directory and holds a lock on it. The kernel releases the lock when the
process dies, so an unlocked file belongs to a dead process. It is a POSIX lock because forked children do not inherit
those.

The file is a sequence of blocks whose sizes are powers of two. Free blocks are reused, so its size follows the peak
number of running tasks. Nothing is synced: the page cache survives a crash of the process, though not of the machine.
"""

from __future__ import annotations

import fcntl
import functools
import logging
import marshal
import mmap
import os
import struct
import zlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

from greenworker.base.clock import boot_id

logger = logging.getLogger(__name__)

# The states of an entry. Each attempt to report a lost task increments the state beyond STARTED.
FREE, SESSION, ACK_SENT, ACK_STORED, STARTED = range(5)
RETRY_SENT = 253  # its retry or replacement is on the broker, so a crash loses nothing
BODY_RETURNED = 254  # it has succeeded, but its links may be unsent
SUCCEEDED = 255  # only its result is still to be stored

MAX_MAPPED_EXPONENT = 12  # a block of up to 4 KiB is written whole once, and then reused without a system call
_HEADER = struct.Struct("<BBII")  # state, log2 of the block's size, length and CRC of the data


@functools.cache
def _suffix_of(pid: int) -> str:
    """Return the suffix by which a process recognizes its own files. A POSIX lock does not exclude its holder."""
    return f".{uuid4().hex[:12]}.inflight"


class InflightEntry:
    """An allocated block. Thread-safe."""

    __slots__ = ("_file", "_offset")

    def __init__(self, file: InflightFile, offset: int) -> None:
        self._file = file
        self._offset = offset

    def mark(self, state: int) -> None:
        """Set the entry's state."""
        self._file.map[self._offset] = state

    def remove(self) -> None:
        """Free the block. Call this only once."""
        self._file.free(self._offset)


class InflightFile:
    """One locked file. Only the consumer loop adds entries."""

    def __init__(self, path: Path, flags: int = 0) -> None:
        """Open and lock the file. Raise OSError on failure: BlockingIOError if another process holds the lock."""
        self._fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | flags, 0o600)  # it contains task arguments
        try:
            if os.fstat(self._fd).st_uid != os.geteuid():
                raise PermissionError("it belongs to another user")
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if flags & os.O_CREAT:
                os.ftruncate(self._fd, mmap.PAGESIZE)
            self.map = mmap.mmap(self._fd, 0)
            self._path = path.rename(path.with_suffix("").with_suffix(_suffix_of(os.getpid())))
        except (OSError, ValueError):
            os.close(self._fd)
            raise
        self.same_boot = f".{boot_id()}." in path.name  # if not, the last writes may be missing
        self._end = 0
        self._used: set[int] = set()
        self._free: defaultdict[int, list[int]] = defaultdict(list)  # offsets by log2 of the size
        self._closing = False

    @classmethod
    def create(cls, directory: Path, key: str) -> InflightFile:
        """Create a file for this process, which gets its final name once it is locked. Raise OSError on failure."""
        return cls(directory / f"{key}.{boot_id()}.{uuid4().hex[:12]}.unlocked.new", os.O_CREAT | os.O_EXCL)

    @classmethod
    def orphans(cls, directory: Path, key: str) -> Iterator[InflightFile]:
        """Lock and yield the files that dead processes created with the same ``key``."""
        try:
            paths = sorted(directory.glob(f"{key}.*.inflight"))
        except OSError:  # no worker of this user can have written there; the StateDB step reports the directory
            return
        for path in paths:
            if path.name.endswith(_suffix_of(os.getpid())):
                continue
            try:
                yield cls(path)
            except (BlockingIOError, FileNotFoundError):  # its process is alive, or another worker was faster
                continue
            except (OSError, ValueError) as exc:
                logger.warning("Cannot check %s for tasks lost in a crash: %s. Delete the file", path, exc)

    def add(self, state: int, value: Any) -> InflightEntry:
        """Store ``value``, which must consist of built-in types. Raise OSError or ValueError on failure."""
        data = marshal.dumps(value)
        exponent = (_HEADER.size + len(data)).bit_length()
        free = self._free[exponent]
        block = _HEADER.pack(state, exponent, len(data), zlib.crc32(data)) + data
        is_small = exponent <= MAX_MAPPED_EXPONENT
        if free and is_small:
            offset = free.pop()
            self.map[offset : offset + len(block)] = block
            self._used.add(offset)
            return InflightEntry(self, offset)
        offset = free.pop() if free else self._end
        end = offset + (1 << exponent)
        if end > len(self.map):
            self.map.resize(2 * end)
        # The disk may have no room for this block, which through the map would cause SIGBUS.
        if is_small:
            block = block.ljust(1 << exponent, b"\0")
        if os.pwrite(self._fd, block, offset) < len(block):
            raise OSError(f"no space left for {self._path}")
        self._end = max(self._end, end)
        self._used.add(offset)
        return InflightEntry(self, offset)

    def entries(self) -> Iterator[tuple[InflightEntry, int, Any]]:
        """Yield each entry of an orphaned file with its state and value, skipping partly written ones."""
        offset = 0
        while offset + _HEADER.size <= len(self.map):
            state, exponent, length, crc = _HEADER.unpack_from(self.map, offset)
            if not exponent:
                return
            start = offset + _HEADER.size
            if state != FREE and length and zlib.crc32(data := self.map[start : start + length]) == crc:
                self._used.add(offset)
                yield InflightEntry(self, offset), state, marshal.loads(data)
            offset += 1 << exponent

    def free(self, offset: int) -> None:
        """Free the block at ``offset``."""
        self.map[offset] = FREE
        self._used.discard(offset)
        self._free[self.map[offset + 1]].append(offset)
        if self._closing:
            self.close()

    def close(self) -> None:
        """Delete the file as soon as it is empty. If the process exits first, the next one finds the entries."""
        self._closing = True
        if not self._used and self._fd >= 0:
            fd, self._fd = self._fd, -1
            self._path.unlink(missing_ok=True)
            os.close(fd)
