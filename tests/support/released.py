"""Earlier versions of greenworker, taken from the repository's history, to run beside this one."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.worker import REPOSITORY

RELEASES = ("e9318fd", "f77a41f")


def released(commit: str, folder: Path) -> Path:
    """Unpack the package as it was at ``commit``, and return the folder for PYTHONPATH. Skip without that history."""
    target = folder / commit
    target.mkdir(exist_ok=True)
    command = ["git", "-C", str(REPOSITORY), "archive", commit, "greenworker"]
    archive = subprocess.run(command, capture_output=True, timeout=60, check=False)
    if archive.returncode:
        pytest.skip(f"commit {commit} is not in this checkout")
    subprocess.run(["tar", "-x", "-C", target], input=archive.stdout, timeout=60, check=True)
    return target
