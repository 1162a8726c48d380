"""Tests of which one fails, and one is interrupted, but only in the first run."""

import subprocess
from pathlib import Path

RESUMED = Path("resumed")


def test_starts_two_processes():
    for _ in range(2):
        subprocess.run(["true"], timeout=30)


def test_flaky():
    assert RESUMED.exists()


def test_interrupted():
    if not RESUMED.exists():
        RESUMED.touch()
        raise KeyboardInterrupt
