"""Gives a command the user and the environment variables that the settings name, before anything else is imported.

The user comes first: the environment file may belong to the project, and a variable such as PYTHONPATH runs code.

This runs before monkey-patching, so it imports nothing that touches sockets or threads.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from greenworker.base.platforms import IS_LINUX
from greenworker.errors import SettingsError, UsageError
from greenworker.settings.early import find_surroundings
from greenworker.settings.environment_file import has_variables, read_variables, with_variables, without_variables
from greenworker.settings.ini import read_file


def enter_environment(arguments: Sequence[str]) -> None:
    """Apply ``[worker] user`` and ``environment_file``. This may start the process again.

    Raise SettingsError if there is no such user, and UsageError if the command cannot run as that user.
    Problems with the file are left to ``load_settings``, which reports them with all others.
    """
    original = without_variables(os.environ)
    found = find_surroundings(arguments, original)
    if found is None:
        return
    login = {}
    if found.user is not None and IS_LINUX and os.geteuid() == 0:
        login = _leave_root(found.user, found.directory, found.files)
    values = {}
    if found.environment_file is not None:
        values = read_variables(read_file(Path(found.environment_file))).values
    if not login and has_variables(os.environ, values):
        return
    wanted = with_variables(original | login, values)
    if IS_LINUX:  # Python and the C library read some variables only at the start, such as PYTHONPATH, LANG and TZ
        _start_again(wanted)
    os.environ.update(wanted)


def _leave_root(user: str, directory: str | None, files: Sequence[Path]) -> dict[str, str]:
    """Become ``user``, and return the variables that say so."""
    from greenworker.cli.users import find_account, switch_user  # imported lazily: its modules exist only on Unix

    try:
        account = find_account(user, "[worker] user")
    except UsageError as exc:
        raise SettingsError([str(exc)]) from None
    if account.pw_uid == 0:
        return {}
    files = [file for file in files if os.path.isfile(file)]  # noqa: PTH113 - load_settings reports the others
    try:
        switch_user(account, account.pw_gid)
    except PermissionError:
        raise UsageError(f"[worker] user: this root may not become {user}: run the command as that user") from None
    for file in files:
        if not os.access(file, os.R_OK):
            raise UsageError(
                f"[worker] user: commands run as {user}, who cannot read {file}. If that is a service's new user, run "
                "greenworker service install again. Otherwise move the file to where that user can read it"
            )
    if not os.access(".", os.X_OK):  # root's home, usually. No process could be started from there
        os.chdir(directory if directory and os.access(directory, os.X_OK) else "/")
    return {"HOME": account.pw_dir, "USER": account.pw_name, "LOGNAME": account.pw_name}


def _start_again(environ: dict[str, str]) -> None:
    try:
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environ)
    except OSError as exc:
        raise UsageError(
            f"cannot run {sys.executable} with [worker] user and environment_file: {exc.strerror}. That user must be "
            "able to read this Python, and each variable must be shorter than 128 KiB"
        ) from None
