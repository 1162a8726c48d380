"""Other Celery versions than the one in .venv, for running a worker and a client.

Each is a folder with Celery and a matching kombu, which precedes .venv on the Python path.
"""

from __future__ import annotations

import fcntl
import shutil
import site
import subprocess
import sys
import venv
from collections.abc import Sequence
from pathlib import Path

from tests.support.worker import REPOSITORY

INSTALL_TIMEOUT = 50.0
VERSIONS = {
    "5.6.0": ("celery==5.6.0", "kombu==5.7.*"),  # it has no upper bound for kombu
    "5.6": ("celery==5.6.*", "kombu==5.6.*"),
}


def packages(version: str) -> Path:
    """Return the folder with Celery ``version``."""
    return install(f"celery-{version}", ["--no-deps", *VERSIONS[version]])


def install(name: str, arguments: Sequence[str], timeout: float = INSTALL_TIMEOUT) -> Path:
    """Return the folder ``name`` with what ``pip install ARGUMENTS`` installs on first use. Test processes share it."""
    folder = REPOSITORY / ".venv" / name
    made, wanted = folder / "made", " ".join(arguments)
    with (folder.parent / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not made.exists() or made.read_text() != wanted:
            shutil.rmtree(folder, ignore_errors=True)  # pip would leave the metadata of other versions
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
            command = [*pip, "--target", str(folder), *arguments]
            done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
            assert done.returncode == 0, done.stderr
            made.write_text(wanted)
    return folder


def python_with(packages: Path, folder: Path) -> Path:
    """Return an interpreter that prefers ``packages`` to those installed here. Tests replace a worker's PYTHONPATH."""
    venv.create(folder, symlinks=True)
    (own,) = folder.glob("lib/*/site-packages")
    (own / "packages.pth").write_text(f"{packages}\nimport site; site.addsitedir({site.getsitepackages()[0]!r})\n")
    return folder / "bin/python"
