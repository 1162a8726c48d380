"""Runs Python source in a new process that is monkey-patched for a pool, like a worker process."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
POOLS = ("gevent", "eventlet", "threads")
GREEN_POOLS = ("gevent", "eventlet")

each_pool = pytest.mark.parametrize("pool", POOLS)
green_pools = pytest.mark.parametrize("pool", GREEN_POOLS)
# For slow tests: only gevent runs in the quick tier.
in_full_each_pool = pytest.mark.parametrize(
    "pool", [pool if pool == "gevent" else pytest.param(pool, marks=pytest.mark.full) for pool in POOLS]
)


def patched_source(pool: str, source: str) -> str:
    """Return ``source`` (dedented) after one line that patches for ``pool``. It must run in ``ROOT``."""
    return f"from tests.support import patched; patched.start({pool!r})\n{textwrap.dedent(source)}"


def run_patched(pool: str, source: str, *argv: str, timeout: float = 60.0, env: dict[str, str] | None = None) -> str:
    """Run ``source`` (dedented) in a process patched for ``pool``, and return its output.

    It can import ``POOL`` from ``patched``, and ``sys.argv[1:]`` is ``argv``. Raise AssertionError, with all output, if
    the process fails or takes more than ``timeout`` seconds.
    """
    return run_python(patched_source(pool, source), *argv, timeout=timeout, env=env)


def run_python(source: str, *argv: str, timeout: float = 60.0, env: dict[str, str] | None = None) -> str:
    """Like ``run_patched``, but without patching."""
    try:
        done = subprocess.run(
            [sys.executable, "-X", "faulthandler", "-c", textwrap.dedent(source), *argv],
            cwd=ROOT,
            env={**os.environ, **(env or {})},
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
    except subprocess.TimeoutExpired as exc:
        raise AssertionError(f"timed out after {timeout} s\nstdout: {exc.stdout!r}\nstderr: {exc.stderr!r}") from None
    assert done.returncode == 0, f"exit {done.returncode}\nstdout: {done.stdout}\nstderr: {done.stderr}"
    return done.stdout


def pool_scene(pool: str, scene: str, *argv: str) -> None:
    """Run the program ``scene`` with logging disabled in a process patched for ``pool``, and check that it
    completes.
    """
    source = f"import logging; logging.disable()\n{scene}\nprint('passed')"
    assert run_patched(pool, source, *argv).splitlines()[-1] == "passed"
