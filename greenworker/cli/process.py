"""Process setup from flags: working directory, user, umask, pid file and log file."""

from __future__ import annotations

import argparse
import contextlib
import grp
import os
import pwd
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

from greenworker.errors import UsageError


def prepare(namespace: argparse.Namespace) -> None:
    """Apply the working directory, umask and user, or raise UsageError.

    Call this after reading the settings, because their files may be readable only by root.
    """
    if namespace.skip_checks:
        os.environ["CELERY_SKIP_CHECKS"] = "true"
    if namespace.loader:
        os.environ["CELERY_LOADER"] = namespace.loader
    if namespace.umask is not None:
        os.umask(_octal(namespace.umask))
    if namespace.workdir is not None:
        try:
            os.chdir(namespace.workdir)
        except OSError as exc:
            raise UsageError(f"--workdir: expected a directory, got {namespace.workdir!r}: {exc.strerror}") from None
    if namespace.uid is not None or namespace.gid is not None:
        _switch_user(namespace.uid, namespace.gid)


def _octal(text: str) -> int:
    if not re.fullmatch(r"(0o)?[0-7]{1,4}", text):
        raise UsageError(f"--umask: expected octal digits such as 022, got {text!r}")
    return int(text, 8)


def _switch_user(user: str | None, group: str | None) -> None:
    """Drop root privileges and switch to ``user`` and ``group``, which defaults to the user's primary group."""
    account = _account(user) if user is not None else None
    gid = _group_id(group) if group is not None else account.pw_gid if account is not None else os.getgid()
    uid = account.pw_uid if account is not None else os.getuid()
    if (uid, gid) == (os.getuid(), os.getgid()):
        return
    try:
        if account is not None:
            os.initgroups(account.pw_name, gid)
        os.setgid(gid)  # first, because setuid drops the privilege to do so
        os.setuid(uid)
    except PermissionError:
        raise UsageError("--uid, --gid: only root can switch users; remove these flags, or start as root") from None


def _account(user: str) -> pwd.struct_passwd:
    try:
        return pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
    except KeyError:
        raise UsageError(f"--uid: expected the name or id of an existing user, got {user!r}") from None


def _group_id(group: str) -> int:
    try:
        return (grp.getgrgid(int(group)) if group.isdecimal() else grp.getgrnam(group)).gr_gid
    except KeyError:
        raise UsageError(f"--gid: expected the name or id of an existing group, got {group!r}") from None


def node_path(template: str, hostname: str) -> str:
    """Expand the node name placeholders in ``template``, as Celery does.

    %n is the name up to the @, %h the rest, %d its domain and %p the full name. %i and %I are Celery's process index,
    which is always that of the main process here.
    """
    name, _, host = hostname.partition("@")
    parts = {"n": name, "h": host, "d": host.partition(".")[2], "p": hostname, "i": "0", "I": "", "%": "%"}
    return re.sub("%([nhdpiI%])", lambda match: parts[match[1]], template)


@contextlib.contextmanager
def pid_file(name: str | None) -> Iterator[None]:
    """Hold the pid file ``name`` for the duration of the block. Raise UsageError if a running process holds it."""
    if name is None:
        yield
        return
    path = Path(name)
    own = f"{os.getpid()}\n"
    try:
        other = path.read_text().strip() if path.exists() else ""
        if other.isdecimal() and int(other) != os.getpid() and _is_running(int(other)):
            raise UsageError(
                f"--pidfile: process {other} from {path} is still running: stop it, use another file, or delete "
                "the file if that process is not a worker"
            )
        path.write_text(own)
    except OSError as exc:
        raise UsageError(f"--pidfile: cannot write {path}: {exc.strerror}") from None
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # the file or its directory is already gone
            if path.read_text() == own:
                path.unlink()


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # it belongs to another user
        return True
    return True


class LogFile:
    """A text stream that appends to a file, and reopens it if it is moved away, as by logrotate.

    Not thread-safe: its only writer is a ``logging`` handler, which holds a lock.
    """

    def __init__(self, name: str) -> None:
        """Open the file, or raise UsageError."""
        self._path = Path(name)
        try:
            self._file = self._open()
        except OSError as exc:
            raise UsageError(f"[log] file: cannot write {self._path}: {exc.strerror}") from None

    def _open(self) -> TextIO:
        return self._path.open("a", encoding="utf-8", errors="backslashreplace")

    def write(self, text: str) -> int:
        """Write a line. ``logging`` reports any OSError on stderr."""
        if not self._is_current_file():
            moved, self._file = self._file, self._open()
            moved.close()
        return self._file.write(text)

    def _is_current_file(self) -> bool:
        try:
            return os.path.samestat(self._path.stat(), os.fstat(self._file.fileno()))
        except FileNotFoundError:
            return False

    def flush(self) -> None:
        self._file.flush()

    def fileno(self) -> int:
        return self._file.fileno()

    def isatty(self) -> bool:
        return False


def log_stream(name: str | None) -> LogFile | TextIO:
    """Return the stream to log to: the file ``name``, or stderr."""
    return sys.stderr if name is None else LogFile(name)
