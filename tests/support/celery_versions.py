"""Other Celery versions than the one in .venv, for running a worker and a client.

Each is a folder with Celery and a matching kombu, which precedes .venv on the Python path.
"""

from __future__ import annotations

import fcntl
import subprocess
import sys
from pathlib import Path

from tests.support.worker import REPOSITORY

INSTALL_TIMEOUT = 50.0
VERSIONS = {
    "5.5": ("celery==5.5.*", "kombu==5.5.*"),  # requires kombu < 5.6
    "5.6": ("celery==5.6.*", "kombu==5.6.*"),
}


def packages(version: str) -> Path:
    """Return the folder with Celery ``version``, installing it on first use. Test processes share it."""
    folder = REPOSITORY / ".venv" / f"celery-{version}"
    folder.mkdir(exist_ok=True)
    made, wanted = folder / "made", " ".join(VERSIONS[version])
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not made.exists() or made.read_text() != wanted:
            install = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps"]
            command = [*install, "--upgrade", "--target", str(folder), *VERSIONS[version]]
            done = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_TIMEOUT, check=False)
            assert done.returncode == 0, done.stderr
            made.write_text(wanted)
    return folder
