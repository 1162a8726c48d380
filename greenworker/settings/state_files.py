"""Creates SQLite files with the right group and mode, and explains why a file cannot be opened.

Rules:

* Only the worker creates files. A producer that created a missing one would publish to a queue that no worker reads.
  The backend for Django's tasks is the exception: see django/embedded.py.
* SQLite gives ``-wal`` and ``-shm`` the mode of the main file. Their group comes from the directory's setgid bit.
* The group and mode of an existing directory are changed only if we own it and it contains only our files. A database
  in ``/tmp`` or ``/var/lib`` must never change those directories.
* Once the database file exists, it is never opened here: closing any descriptor for it would release the locks that
  SQLite holds for this process (POSIX locks belong to the process, not to the descriptor).
"""

from __future__ import annotations

import contextlib
import logging
import os
import stat
import sys
from pathlib import Path

from greenworker.base.platforms import IS_LINUX, NEEDS_LINUX
from greenworker.base.records import record
from greenworker.errors import StateFolderError

if sys.platform != "win32":
    import grp
    import pwd

logger = logging.getLogger(__name__)

DIRECTORY_MODE, FILE_MODE = 0o700, 0o600
OLD_FILE_MODE = 0o640  # of stored files that no group was meant to read
GROUP_DIRECTORY_MODE, GROUP_FILE_MODE = 0o2770, 0o660
WAKE_SUFFIX = ".wake"


@record
class Purpose:
    """What a file is used for, as named in error messages. ``setting`` is the setting that its path comes from.

    ``has_wakeups``: consumers wait for messages in this file, so it needs a directory for their wakeups.
    """

    name: str
    setting: str
    has_wakeups: bool = False


BROKER_FILE = Purpose("embedded broker", "[broker] url", has_wakeups=True)
RESULTS_FILE = Purpose("results store", "[results] url")


def wakeup_directory(path: Path) -> Path:
    """Return the wakeup directory for the consumers of the file ``path``."""
    return path.with_name(path.name + WAKE_SUFFIX)


def create_files(path: Path, purpose: Purpose, file_group: str | None) -> None:
    """Create the file, its directory and its wakeup directory if missing, and give ``file_group`` (if any) access.

    Raise StateFolderError with the reason on failure.
    """
    if sys.platform == "win32":  # it has neither groups nor modes
        _create_plain_file(path, purpose)
        return
    try:
        gid = None if file_group is None else grp.getgrnam(file_group).gr_gid
    except KeyError:
        raise StateFolderError(f"[broker] file_group: group {file_group!r} does not exist on this machine") from None
    try:
        _create_directory(path.parent, gid)
        _create_file(path, gid)
        if purpose.has_wakeups:
            _create_directory(wakeup_directory(path), gid)
    except OSError as exc:
        if gid is not None and isinstance(exc, PermissionError) and gid not in {os.getegid(), *os.getgroups()}:
            raise StateFolderError(
                f"{purpose.name}: user {_user(os.geteuid())} cannot assign {path} to group {file_group!r} "
                "([broker] file_group) without being a member; add the user to the group, or unset file_group"
            ) from exc
        raise StateFolderError(cannot_open(path, purpose, str(exc.strerror))) from exc


def _create_plain_file(path: Path, purpose: Purpose) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    except OSError as exc:
        raise StateFolderError(cannot_open(path, purpose, str(exc.strerror))) from exc


def _create_directory(directory: Path, gid: int | None) -> None:
    mode = DIRECTORY_MODE if gid is None else GROUP_DIRECTORY_MODE
    try:
        directory.mkdir(mode=mode & 0o777, parents=True)
    except FileExistsError:
        if gid is not None:
            _share_directory(directory, gid)
        return
    _grant(directory, gid, mode)


def _share_directory(directory: Path, gid: int) -> None:
    """Give the group access to an existing directory if it contains only our files. Otherwise log how to do so."""
    status = directory.stat()
    wanted = stat.S_ISGID | stat.S_IRWXG
    if status.st_gid == gid and status.st_mode & wanted == wanted:
        return
    ours = status.st_uid == os.geteuid() and all(_is_ours(entry.name) for entry in directory.iterdir())
    if ours:
        _grant(directory, gid, GROUP_DIRECTORY_MODE)
    else:
        group = grp.getgrgid(gid).gr_name
        logger.warning(
            "Group %s cannot send tasks: %s (%s) also contains other files, so its permissions were not changed. "
            "To fix this, run: chgrp %s %s && chmod 2770 %s",
            group,
            directory,
            describe(directory),
            group,
            directory,
            directory,
        )


def _is_ours(name: str) -> bool:
    name = name.removesuffix("-wal").removesuffix("-shm").removesuffix(WAKE_SUFFIX)
    return name.endswith((".db", ".sqlite", ".lock", ".inflight"))


def _create_file(path: Path, gid: int | None) -> None:
    mode = FILE_MODE if gid is None else GROUP_FILE_MODE
    try:
        path.touch(mode, exist_ok=False)
    except FileExistsError:
        status = path.stat()
        present = stat.S_IMODE(status.st_mode)
        is_wrong = present == OLD_FILE_MODE if gid is None else (status.st_gid, present) != (gid, mode)
        if is_wrong and status.st_uid == os.geteuid():
            _grant(path, gid, mode)
            for suffix in "-wal", "-shm":
                with contextlib.suppress(OSError):  # they exist only while the file is open, and may be a sender's
                    _grant(Path(f"{path}{suffix}"), gid, mode)
        return
    _grant(path, gid, mode)


def _grant(path: Path, gid: int | None, mode: int) -> None:
    # Change only what differs. A hardened service is not allowed to set the setgid bit (RestrictSUIDSGID), but its
    # directories inherit the bit from their parent.
    if gid is not None and path.stat().st_gid != gid:
        os.chown(path, -1, gid)
    if stat.S_IMODE(path.stat().st_mode) != mode:
        path.chmod(mode)  # after chown, which may clear the setgid bit; mkdir's mode was subject to the umask


def check_access(path: Path, purpose: Purpose) -> None:
    """Raise StateFolderError unless ``path`` exists and this process can read and write it."""
    try:
        path.stat()  # exists() hides permission errors since Python 3.14
    except PermissionError as exc:
        raise StateFolderError(cannot_open(path, purpose, "permission denied")) from exc
    except OSError:
        if not IS_LINUX:
            raise StateFolderError(
                f"{purpose.name}: {path} does not exist. Only the worker creates it, and the worker {NEEDS_LINUX}. "
                f"Then set {purpose.setting} to that server"
            ) from None
        raise StateFolderError(
            f"{purpose.name}: {path} does not exist, and only the worker creates it. Start the worker first, or set "
            f"{purpose.setting} to the worker's file (point GREENWORKER_CONFIG at the service's INI file)"
        ) from None
    if sys.platform == "win32":  # os.access ignores its access control lists; SQLite reports a refusal
        return
    if not os.access(path, os.R_OK | os.W_OK, effective_ids=True):
        raise StateFolderError(cannot_open(path, purpose, "permission denied"))
    if not os.access(path.parent, os.W_OK | os.X_OK, effective_ids=True):  # SQLite creates -wal and -shm there
        raise StateFolderError(cannot_open(path, purpose, "its directory is not writable"))


def cannot_open(path: Path, purpose: Purpose, reason: str) -> str:
    """Return an error message that names the file, the user, the owner and the fix."""
    if sys.platform == "win32":
        return f"{purpose.name}: cannot open {path}: {reason}. Set {purpose.setting} to another file"
    return (
        f"{purpose.name}: cannot open {path} as user {_user(os.geteuid())}: {reason}; {_ownership(path)}. A worker "
        "needs a writable [worker] state_directory. A client must be in the worker's [broker] file_group, or set "
        f"{purpose.setting} to another file (point GREENWORKER_CONFIG at the service's INI file)"
    )


def describe(path: Path) -> str:
    """Return the owner and mode of ``path`` as ``user:group, mode 0640``. Raise OSError if it is inaccessible."""
    status = path.stat()
    return f"{_user(status.st_uid)}:{_group(status.st_gid)}, mode {stat.S_IMODE(status.st_mode):04o}"


def _ownership(path: Path) -> str:
    """Describe the owner and mode of the file, or of its nearest accessible parent directory."""
    for candidate in (path, *path.parents):
        try:
            return f"{candidate} belongs to {describe(candidate)}"
        except OSError:
            continue
    return "none of its parent directories is accessible"


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _group(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)
