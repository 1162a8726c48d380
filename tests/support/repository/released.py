"""Earlier versions of greenworker, taken from the repository's history, to run beside this one."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.worker import REPOSITORY

COMMITS = {
    "0.1.0": "e9318fd",
    "0.2.0": "f77a41f",
    "0.3.0": "5720cf40",
    "0.4.0": "e91f66e7",
    "0.5.0": "bdcba386",
    "0.6.0": "be3a995b",
    "0.7.0": "4f91fae4",
    "0.8.0": "a1019ce7",
    "0.9.0": "2bcbfaab",
    "0.10.0": "bb15c987",
    "0.11.0": "7eb9b22c",
    "0.12.0": "8154c431",
}
RELEASES = tuple(COMMITS)  # oldest first


def files_of(version: str, *paths: str) -> list[str]:
    """Return the files below ``paths`` in that version, or none without its history."""
    command = ["git", "-C", str(REPOSITORY), "ls-tree", "-r", "--name-only", COMMITS[version], *paths]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout.splitlines()


def released(version: str, folder: Path, *more: str) -> Path:
    """Unpack that version of the package, and return the folder for PYTHONPATH. Skip without its history.

    ``more`` names other folders of the repository to unpack.
    """
    commit = COMMITS[version]
    target = folder / commit
    target.mkdir(exist_ok=True)
    command = ["git", "-C", str(REPOSITORY), "archive", commit, "greenworker", *more]
    archive = subprocess.run(command, capture_output=True, timeout=60, check=False)
    if archive.returncode:
        pytest.skip(f"commit {commit} is not in this checkout")
    subprocess.run(["tar", "-x", "-C", target], input=archive.stdout, timeout=60, check=True)
    # Its own metadata hides that of the installed version, whose entry points name modules that it lacks.
    (target / "greenworker.egg-info").mkdir(exist_ok=True)
    (target / "greenworker.egg-info/PKG-INFO").write_text(
        f"Metadata-Version: 2.1\nName: greenworker\nVersion: {version}\n"
    )
    return target
