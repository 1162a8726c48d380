"""Keeps the certificates of CA bundles in private directories, in the layout from which OpenSSL reads on demand.

Rules:

* OpenSSL gets a path through an open descriptor, ``/proc/self/fd/N/RANDOM``. Once a cleaner has removed the directory,
  nobody can create that path again, as anybody could a path in /tmp.
* A directory never changes. Only the process that wrote it uses it, and its forks.
* The descriptor holds a lock, which keeps systemd-tmpfiles away. What no process has locked any more is removed.

This runs in native threads too, so it avoids ``tempfile`` and the patched functions of ``os``.
"""

from __future__ import annotations

import _ssl
import contextvars
import fcntl
import functools
import os
import posix
import re
from contextlib import suppress
from pathlib import Path

from greenworker.integrations.certificates.bundles import split_bundle

PREFIX = "greenworker-ca-"
COPY = "bundle.pem"
HASHED_NAME = re.compile(r"([0-9a-f]{8}\.r?)(\d+)", re.IGNORECASE)
OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
load_locations = _ssl._SSLContext.load_verify_locations


class Directory:
    """The directory of one bundle. ``namesakes`` are the certificates that share a subject with another."""

    def __init__(self, content: bytes) -> None:
        """Raise ValueError if the bundle is unusual, and OSError if it is corrupt or cannot be written."""
        subjects = split_bundle(content)
        self.hashes = frozenset(subjects)
        self.namesakes = b"".join(pem for pems in subjects.values() if len(pems) > 1 for pem in pems).decode()
        self._certificates = [pem for pems in subjects.values() for pem in pems]
        remove_unused()
        self._changed_at = 0
        outer = _temporary() / f"{PREFIX}{os.urandom(8).hex()}"
        outer.mkdir(0o700)
        self._descriptor = posix.open(outer, OPEN_DIRECTORY)
        self.path = f"/proc/self/fd/{self._descriptor}/{os.urandom(16).hex()}"
        try:
            if not _is_private(self._descriptor):
                raise PermissionError(f"other users have access to {outer}")
            _lock(self._descriptor, fcntl.LOCK_SH)
            Path(self.path).mkdir(0o700)
            for name, pems in subjects.items():
                Path(self.path, f"{name}.0").write_bytes(b"".join(pems))
            Path(self.path, COPY).write_bytes(content)
            trial = _ssl._SSLContext(_ssl.PROTOCOL_TLS_CLIENT)
            load_locations(trial, f"{self.path}/{COPY}")
            if trial.cert_store_stats()["x509"] != len(self._certificates):
                raise ValueError("OpenSSL finds other certificates in it")
        except BaseException:
            posix.close(self._descriptor)
            with suppress(OSError):  # it is not empty, and so left to remove_unused
                outer.rmdir()
            raise

    def release(self) -> None:
        """Give up this process's share in the lock, at exit."""
        if os.access(self.path, os.F_OK):  # or the descriptor may be another's by now
            posix.close(self._descriptor)

    def is_intact(self) -> bool:
        """Return whether all files are there. Cleaners remove them, and a process may give up its privileges."""
        try:
            changed_at = posix.stat(self.path).st_ctime_ns
            if changed_at != self._changed_at and len(posix.listdir(self.path)) != len(self.hashes) + 1:
                return False
        except OSError:
            return False
        self._changed_at = changed_at
        return True

    def load_all(self, context: _ssl._SSLContext) -> None:
        """Load the whole bundle."""
        try:
            load_locations(context, f"{self.path}/{COPY}")
        except OSError:  # it has been removed. Unlike a file, ``cadata`` is parsed with the GIL held
            load_locations(context, None, None, b"".join(self._certificates).decode())


def _temporary() -> Path:
    return Path(os.environ.get("TMPDIR") or "/tmp")


def _lock(descriptor: int, kind: int) -> None:
    """Lock for the process. In a task's context, the patched ``flock`` would make the lock that task's."""
    contextvars.Context().run(fcntl.flock, descriptor, kind | fcntl.LOCK_NB)


def _is_private(descriptor: int) -> bool:
    status = os.fstat(descriptor)
    return status.st_uid == os.geteuid() and not status.st_mode & 0o077


def remove_unused() -> None:
    """Remove the directories of this user's processes that have ended. Children and killed workers leave theirs."""
    with suppress(OSError):  # it cannot be listed
        for path in _temporary().glob(f"{PREFIX}*"):
            with suppress(OSError):  # it is in use, or not ours, or another process is removing it
                _remove(path)


def _remove(path: Path) -> None:
    descriptor = posix.open(path, OPEN_DIRECTORY)
    try:
        if _is_private(descriptor) and posix.listdir(descriptor):  # an empty one is about to be locked
            _lock(descriptor, fcntl.LOCK_EX)
            for inner in Path(f"/proc/self/fd/{descriptor}").iterdir():
                for file in inner.iterdir():
                    file.unlink()
                inner.rmdir()
            path.rmdir()
    finally:
        posix.close(descriptor)


def is_plain_capath(path: str) -> bool:
    """Return whether ``path`` gives the same certificates as ``capath`` and as OpenSSL's default directory.

    The latter may also be a file or a URI, and have files in DER or gaps in their numbers.
    """
    try:
        return ":" not in path and _has_plain_files(path, posix.stat(path).st_ctime_ns)
    except OSError:
        return bool(path) and not os.path.lexists(path)


@functools.lru_cache(maxsize=8)
def _has_plain_files(path: str, changed_at: int) -> bool:
    names = {name: match for name in posix.listdir(path) if (match := HASHED_NAME.fullmatch(name))}
    return all(
        name == name.lower()
        and (match[2] == "0" or f"{match[1]}{int(match[2]) - 1}" in names)
        and (not (file := Path(path, name)).exists() or b"-----BEGIN" in file.read_bytes())
        for name, match in names.items()
    )
