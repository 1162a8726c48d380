"""Bells: unix datagram sockets in a folder beside the queue file. A publisher writes to them to wake waiting consumers.

A ring only tells a consumer to look into the file, which it does about once a second anyway. So a lost ring does little
harm, and ringing never waits: if a socket's buffer is full, its owner will wake up anyway. The socket of a process that
is gone is removed by the next process that rings it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import stat
from pathlib import Path
from uuid import uuid4

from greenworker.broker.heartbeat_writer import identity_of

logger = logging.getLogger(__name__)

_ADDRESS_BYTES = 107  # sun_path has 108, the last one is NUL
_GROUP_WRITES = stat.S_IWGRP | stat.S_IRGRP


class _Folder:
    """The folder of bells, held open so that its bells can be addressed whatever the length of its path."""

    def __init__(self, folder: Path) -> None:
        self._path = folder
        self.descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def address(self, name: str) -> str:
        """The address of the bell ``name``. If its path is too long for a socket address, one under /proc is used."""
        address = f"{self._path}/{name}"
        if len(os.fsencode(address)) > _ADDRESS_BYTES:
            address = f"/proc/self/fd/{self.descriptor}/{name}"
        return address

    def remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            if stat.S_ISSOCK(os.lstat(name, dir_fd=self.descriptor).st_mode):
                os.unlink(name, dir_fd=self.descriptor)

    def close(self) -> None:
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1


class Bell:
    """The socket on which one consumer waits. Used by its loop alone."""

    def __init__(self, folder: Path) -> None:
        """Create a socket in ``folder``. Raises OSError."""
        self._folder = _Folder(folder)
        self.name = f"{os.getpid()}-{uuid4().hex[:12]}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            address = self._folder.address(self.name)
            self._socket.bind(address)
            # Whoever may write into the folder may ring, so the group may only if the folder is open to it.
            mode = 0o660 if os.fstat(self._folder.descriptor).st_mode & _GROUP_WRITES == _GROUP_WRITES else 0o600
            Path(address).chmod(mode)
            self._socket.setblocking(False)
        except BaseException:
            self.close()
            raise

    def fileno(self) -> int:
        """The socket's descriptor, readable when the bell was rung."""
        return self._socket.fileno()

    def clear(self) -> None:
        """Read all rings that have come. Look into the file after this, not before, or you may miss a message."""
        try:
            while self._socket.recv(16):
                pass
        except BlockingIOError:
            pass

    def wait(self, timeout: float) -> bool:
        """Wait until the bell is rung, up to ``timeout`` seconds; returns whether it was. Other green threads go on."""
        self._socket.settimeout(max(timeout, 0.001))
        try:
            self._socket.recv(16)
        except TimeoutError:
            return False
        finally:
            self._socket.setblocking(False)
        self.clear()
        return True

    def close(self) -> None:
        """Close and remove the socket. Harmless twice."""
        self._socket.close()
        if self._folder.descriptor >= 0:
            self._folder.remove(self.name)
            self._folder.close()


class Ringer:
    """Rings all bells of a folder. Any greenlet or thread may call ``ring``."""

    def __init__(self, folder: Path) -> None:
        """Raises OSError if the folder cannot be read. There may be none yet: the first worker makes it."""
        self._path = folder
        self._folder: _Folder | None = None
        self._open()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._identity = identity_of(self._socket)

    @property
    def is_lost(self) -> bool:
        """Whether the process has closed all open files behind our back, as it does to become a daemon."""
        return identity_of(self._socket) != self._identity

    def ring(self, but: str | None = None) -> None:
        """Ring all bells except the one named ``but``, the caller's own. Never waits, never raises."""
        try:
            folder = self._folder or self._open()
            if folder is None:
                return
            names = os.listdir(folder.descriptor)  # noqa: PTH208 - by descriptor: the path may be out of reach
        except OSError as exc:
            logger.warning("Bells cannot be rung, messages wait for the next poll: %s", exc)
            return
        for name in names:
            if name != but:
                self._ring(folder, name)

    def _open(self) -> _Folder | None:
        with contextlib.suppress(FileNotFoundError):
            self._folder = _Folder(self._path)
        return self._folder

    def _ring(self, folder: _Folder, name: str) -> None:
        try:
            self._socket.sendto(b"\0", folder.address(name))
        except BlockingIOError:
            return  # its buffer is full of rings that were not read yet
        except (ConnectionRefusedError, FileNotFoundError):
            try:
                folder.remove(name)
            except OSError as exc:
                logger.debug("A dead bell stays: %s", exc)
        except OSError as exc:
            logger.debug("A bell cannot be rung: %s", exc)

    def close(self) -> None:
        """Harmless twice."""
        self._socket.close()
        if self._folder is not None:
            self._folder.close()
