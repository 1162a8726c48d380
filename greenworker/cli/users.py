"""Looks up users and groups, and gives up root's privileges. This may run before monkey-patching."""

from __future__ import annotations

import grp
import os
import pwd

from greenworker.errors import UsageError

PR_SET_DUMPABLE = 4


def find_account(user: str, source: str) -> pwd.struct_passwd:
    """Return the account with this name or id, or raise UsageError. ``source`` is the flag or setting that names it."""
    try:
        return pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
    except (KeyError, OverflowError):
        raise UsageError(f"{source}: expected the name or id of an existing user, got {user!r}") from None


def find_group(group: str, source: str) -> grp.struct_group:
    """Like ``find_account``, for a group."""
    try:
        return grp.getgrgid(int(group)) if group.isdecimal() else grp.getgrnam(group)
    except (KeyError, OverflowError):
        raise UsageError(f"{source}: expected the name or id of an existing group, got {group!r}") from None


def switch_user(account: pwd.struct_passwd | None, gid: int) -> None:
    """Become ``account``, if one is given, with the primary group ``gid``. Raise PermissionError unless root."""
    uid = os.getuid() if account is None else account.pw_uid
    if (uid, gid) == (os.getuid(), os.getgid()):
        return
    import ctypes  # imported lazily: few commands switch users

    if account is not None:
        os.initgroups(account.pw_name, gid)
    os.setgid(gid)  # first, because setuid drops the privilege to do so
    os.setuid(uid)
    # After setuid, Linux hides the memory maps of this process and its forks, and the memory budget would count their
    # shared pages once for each. This makes it like any process that the user has started.
    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)
