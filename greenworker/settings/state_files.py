"""Creates SQLite files with the right group and modes, and explains why one cannot be opened.

Rules this file keeps:

* Only the worker creates files. A producer that made a missing one would publish into a queue that nobody reads.
* SQLite gives ``-wal`` and ``-shm`` the modes of the main file; their group comes from the folder's setgid bit.
* The group and modes of an existing folder are changed only if we own it and it has no files but ours. A file in
  ``/tmp`` or ``/var/lib`` must never change those folders.
* Once the database file exists, it is never opened here: closing any descriptor of it would release the locks that
  SQLite holds for this process (POSIX locks belong to the process, not to the descriptor).
"""

from __future__ import annotations

import grp
import logging
import os
import pwd
import stat
from pathlib import Path

from greenworker.base.records import record
from greenworker.errors import StateFolderError

logger = logging.getLogger(__name__)

FOLDER_MODE, FILE_MODE = 0o750, 0o640
GROUP_FOLDER_MODE, GROUP_FILE_MODE = 0o2770, 0o660
WAKE_SUFFIX = ".wake"


@record
class Purpose:
    """What a file is used for, in the words of errors. ``setting`` is the setting that its path comes from.

    ``waited_at``: consumers wait for messages in this file, so it needs a folder for their bells (bell.py).
    """

    name: str
    setting: str
    waited_at: bool = False


BROKER_FILE = Purpose("embedded broker", "[broker] url", waited_at=True)
RESULTS_FILE = Purpose("results store", "[results] url")


def wake_folder(path: Path) -> Path:
    """The folder for the bells of the consumers that wait at the file ``path``."""
    return path.with_name(path.name + WAKE_SUFFIX)


def create_files(path: Path, purpose: Purpose, file_group: str | None) -> None:
    """Create the file, its folder and its wake folder if missing, and give ``file_group`` access to them, if any.

    Raises StateFolderError with the reason if that is not possible.
    """
    try:
        gid = None if file_group is None else grp.getgrnam(file_group).gr_gid
    except KeyError:
        raise StateFolderError(f"[broker] file_group: there is no group {file_group!r} on this machine") from None
    try:
        _create_folder(path.parent, gid)
        _create_file(path, gid)
        if purpose.waited_at:
            _create_folder(wake_folder(path), gid)
    except OSError as exc:
        if gid is not None and isinstance(exc, PermissionError) and gid not in {os.getegid(), *os.getgroups()}:
            raise StateFolderError(
                f"{purpose.name}: user {_user(os.geteuid())} cannot give {path} to group {file_group!r} "
                f"([broker] file_group), being no member of it; add the user to the group, or unset file_group"
            ) from exc
        raise StateFolderError(f"{cannot_open(path, purpose, str(exc.strerror))}") from exc


def _create_folder(folder: Path, gid: int | None) -> None:
    mode = FOLDER_MODE if gid is None else GROUP_FOLDER_MODE
    try:
        folder.mkdir(mode=mode & 0o777, parents=True)
    except FileExistsError:
        if gid is not None:
            _open_folder(folder, gid)
        return
    _grant(folder, gid, mode)


def _open_folder(folder: Path, gid: int) -> None:
    """Give the group access to an existing folder if it has no files but ours; otherwise log how the operator can."""
    status = folder.stat()
    wanted = stat.S_ISGID | stat.S_IRWXG
    if status.st_gid == gid and status.st_mode & wanted == wanted:
        return
    ours = status.st_uid == os.geteuid() and all(_is_ours(entry.name) for entry in folder.iterdir())
    if ours:
        _grant(folder, gid, GROUP_FOLDER_MODE)
    else:
        group = grp.getgrgid(gid).gr_name
        logger.warning(
            "Group %s cannot produce: %s is %s, and holds other files too, so it is left as it is. "
            "Mend it with: chgrp %s %s && chmod 2770 %s",
            *(group, folder, describe(folder), group, folder, folder),
        )


def _is_ours(name: str) -> bool:
    name = name.removesuffix("-wal").removesuffix("-shm").removesuffix(WAKE_SUFFIX)
    return name.endswith((".db", ".sqlite", ".lock", ".inflight"))


def _create_file(path: Path, gid: int | None) -> None:
    mode = FILE_MODE if gid is None else GROUP_FILE_MODE
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    except FileExistsError:
        status = path.stat()
        if (
            gid is not None
            and status.st_uid == os.geteuid()
            and (status.st_gid != gid or status.st_mode & 0o777 != mode)
        ):
            _grant(path, gid, mode)
        return
    try:
        if gid is not None:
            os.fchown(descriptor, -1, gid)
        os.fchmod(descriptor, mode)
    finally:
        os.close(descriptor)


def _grant(path: Path, gid: int | None, mode: int) -> None:
    # Change only what differs. A hardened service may not set the setgid bit (RestrictSUIDSGID), but its folders
    # inherit the bit from the folder that they are in.
    if gid is not None and path.stat().st_gid != gid:
        os.chown(path, -1, gid)
    if stat.S_IMODE(path.stat().st_mode) != mode:
        path.chmod(mode)  # after chown, which may clear the setgid bit. (mkdir's mode was subject to the umask.)


def check_access(path: Path, purpose: Purpose) -> None:
    """Raise StateFolderError unless this process may read and write an existing file at ``path``."""
    try:
        path.stat()  # exists() hides a missing right, from Python 3.14 on
    except PermissionError as exc:
        raise StateFolderError(cannot_open(path, purpose, "permission denied")) from exc
    except OSError:
        raise StateFolderError(
            f"{purpose.name}: {path} does not exist, and only the worker creates it. Start the worker first, or name "
            f"its file in {purpose.setting} (GREENWORKER_CONFIG names the INI file that the service uses)"
        ) from None
    if not os.access(path, os.R_OK | os.W_OK, effective_ids=True):
        raise StateFolderError(cannot_open(path, purpose, "permission denied"))
    if not os.access(path.parent, os.W_OK | os.X_OK, effective_ids=True):  # SQLite makes -wal and -shm beside it
        raise StateFolderError(cannot_open(path, purpose, "its folder is not writable"))


def cannot_open(path: Path, purpose: Purpose, reason: str) -> str:
    """The text of an error: which file, as which user, who owns it, and what to do."""
    return (
        f"{purpose.name}: cannot open {path} as user {_user(os.geteuid())}: {reason}; {_nearest(path)}. A worker "
        f"needs a folder that it may write to in [worker] state_directory; a client joins the group that the worker's "
        f"[broker] file_group names, or names another file in {purpose.setting} "
        f"(GREENWORKER_CONFIG names the INI file that the service uses)"
    )


def describe(path: Path) -> str:
    """Owner and mode of the file at ``path``, as ``user:group, mode 0640``. Raises OSError."""
    status = path.stat()
    return f"{_user(status.st_uid)}:{_group(status.st_gid)}, mode {stat.S_IMODE(status.st_mode):04o}"


def _nearest(path: Path) -> str:
    """The owner and mode of the file, or of the first folder above it that can be seen."""
    for place in (path, *path.parents):
        try:
            return f"{place} belongs to {describe(place)}"
        except OSError:
            continue
    return "nothing on the way to it can be read"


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
