"""Keeps root from leaving bytecode in another user's virtual environment, where it makes their next upgrade fail.

This runs before monkey-patching, so it imports nothing that touches sockets or threads.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path


def leave_no_files_of_root() -> None:
    """Stop writing bytecode, and give its owner what Python has written before any of our code could run.

    pip compiles a package when it installs it, but uv does not.
    """
    if os.geteuid() != 0 or Path(__file__).stat().st_uid == 0:
        return
    sys.dont_write_bytecode = True
    for module in list(sys.modules.values()):
        cached = getattr(getattr(module, "__spec__", None), "cached", None)
        if cached and Path(cached).parent.name == "__pycache__":
            with suppress(OSError):  # it was not written, or the file system is read-only
                _give_to_owner(Path(cached))


def _give_to_owner(cached: Path) -> None:
    package = cached.parents[1].stat()
    for path in cached.parent, cached:
        if package.st_uid != 0 and path.lstat().st_uid == 0:
            os.chown(path, package.st_uid, package.st_gid, follow_symlinks=False)
