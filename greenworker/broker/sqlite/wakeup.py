"""Wakeups for idle consumers, through Unix datagram sockets in a directory beside the queue file.

A wakeup only tells a consumer to poll the file, which it does about once a second anyway. A lost one therefore does
little harm, and sending never blocks: if a socket's buffer is full, its owner is about to wake up. A dead process's
socket is removed by the next process that writes to it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import stat
from pathlib import Path
from uuid import uuid4

from greenworker.base.platforms import IS_LINUX
from greenworker.broker.heartbeat_writer import socket_identity
from greenworker.broker.sqlite.database import SqliteDatabase
from greenworker.errors import StateFolderError
from greenworker.settings.state_files import BROKER_FILE, cannot_open, wakeup_directory

logger = logging.getLogger(__name__)

_ADDRESS_BYTES = 107  # sun_path has 108, the last one is NUL
_GROUP_WRITES = stat.S_IWGRP | stat.S_IRGRP


class _Directory:
    """The directory of wakeup sockets. It is held open so that they can be addressed however long its path is."""

    def __init__(self, directory: Path) -> None:
        self._path = directory
        self.descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def address(self, name: str) -> str:
        """Return the address of the socket ``name``, through /proc if its path is too long for a socket address."""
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


class WakeupSocket:
    """The socket on which one consumer waits. Used only by its loop."""

    def __init__(self, directory: Path) -> None:
        """Create a socket in ``directory``. Raise OSError if that fails."""
        self._directory = _Directory(directory)
        self.name = f"{os.getpid()}-{uuid4().hex[:12]}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            address = self._directory.address(self.name)
            self._socket.bind(address)
            # The group may write to the socket only if it may write to the directory.
            mode = 0o660 if os.fstat(self._directory.descriptor).st_mode & _GROUP_WRITES == _GROUP_WRITES else 0o600
            Path(address).chmod(mode)
            self._socket.setblocking(False)
        except BaseException:
            self.close()
            raise

    def fileno(self) -> int:
        """Return the socket's descriptor, which is readable after a wakeup."""
        return self._socket.fileno()

    def clear(self) -> None:
        """Drain pending wakeups. Poll the file after this, not before, or a message may be missed."""
        try:
            while self._socket.recv(16):
                pass
        except BlockingIOError:
            pass

    def wait(self, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds for a wakeup, and return whether one came. Yields to other greenlets."""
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
        """Close and remove the socket. Idempotent."""
        self._socket.close()
        if self._directory.descriptor >= 0:
            self._directory.remove(self.name)
            self._directory.close()


class WakeupNotifier:
    """Wakes all consumers whose sockets are in a directory. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        """Raise OSError if the directory is unreadable. It need not exist yet: the first worker creates it."""
        self._path = directory
        self._directory: _Directory | None = None
        self._open()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._identity = socket_identity(self._socket)

    @property
    def is_lost(self) -> bool:
        """Whether the process has closed all its file descriptors behind our back, as a daemon does."""
        return socket_identity(self._socket) != self._identity

    def notify(self, exclude: str | None = None) -> None:
        """Wake all consumers except the one named ``exclude``, the caller's own. Never blocks or raises."""
        try:
            directory = self._directory or self._open()
            if directory is None:
                return
            names = os.listdir(directory.descriptor)  # noqa: PTH208 - by descriptor: the path may be inaccessible
        except OSError as exc:
            logger.warning("Cannot wake consumers; messages wait for their next poll: %s", exc)
            return
        for name in names:
            if name != exclude:
                self._send(directory, name)

    def _open(self) -> _Directory | None:
        with contextlib.suppress(FileNotFoundError):
            self._directory = _Directory(self._path)
        return self._directory

    def _send(self, directory: _Directory, name: str) -> None:
        try:
            self._socket.sendto(b"\0", directory.address(name))
        except BlockingIOError:
            return  # its buffer is full of unread wakeups
        except (ConnectionRefusedError, FileNotFoundError):
            try:
                directory.remove(name)
            except OSError as exc:
                logger.debug("Cannot remove a stale wakeup socket: %s", exc)
        except OSError as exc:
            logger.debug("Cannot wake a consumer: %s", exc)

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self._socket.close()
        if self._directory is not None:
            self._directory.close()


class NoConsumers(WakeupNotifier):
    """The notifier outside Linux, where no worker runs. It opens nothing."""

    is_lost = False

    def __init__(self) -> None:
        pass

    def notify(self, exclude: str | None = None) -> None:
        pass

    def close(self) -> None:
        pass


def open_notifier(store: SqliteDatabase) -> WakeupNotifier:
    """Return a notifier for the consumers of ``store``. On failure, close ``store`` and raise StateFolderError."""
    if not IS_LINUX:
        return NoConsumers()
    directory = wakeup_directory(store.path)
    try:
        return WakeupNotifier(directory)
    except OSError as exc:
        store.close()
        raise StateFolderError(cannot_open(directory, BROKER_FILE, str(exc.strerror))) from exc
