"""Tests of which one fails, and is interrupted in its teardown, but only in the first run."""

import subprocess
from pathlib import Path

RESUMED = Path("resumed")


def test_starts_two_processes():
    for _ in range(2):
        subprocess.run(["true"], timeout=30)


def interrupt():
    if not RESUMED.exists():
        RESUMED.touch()
        raise KeyboardInterrupt


def test_flaky(request):
    request.addfinalizer(interrupt)
    assert RESUMED.exists()


def test_last():
    pass
