"""Runs a piece of Python in a fresh process that is patched for a pool, as a worker process is."""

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
# For slow tests: the pools but gevent are left to the full tier.
in_full_each_pool = pytest.mark.parametrize(
    "pool", [pool if pool == "gevent" else pytest.param(pool, marks=pytest.mark.full) for pool in POOLS]
)

_PRELUDE = "import sys; from greenworker.green.patching import patch; AUDIT = patch({pool!r}); POOL = {pool!r}\n"
_POOL_SCENE = """
import contextvars, gc, logging, threading, time
logging.disable()
from greenworker.errors import SoftTimeLimitExceeded, StopTask
from greenworker.pool.base import CAPABILITIES, PoolClosedError, RunState
from tests.support.pool_scenes import Gate, started_pool, until
"""


def run_patched(pool: str, source: str, *argv: str, timeout: float = 60.0, env: dict[str, str] | None = None) -> str:
    """Run ``source`` (dedented) in a process patched for ``pool``; return what it printed.

    ``POOL`` and ``AUDIT`` are there for it, ``sys.argv[1:]`` is ``argv``. Raises AssertionError, with everything that
    was printed, if the process fails or takes more than ``timeout`` seconds.
    """
    return run_python(_PRELUDE.format(pool=pool) + textwrap.dedent(source), *argv, timeout=timeout, env=env)


def run_python(source: str, *argv: str, timeout: float = 60.0, env: dict[str, str] | None = None) -> str:
    """The same without patching anything first."""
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
        raise AssertionError(f"no end after {timeout} s\nstdout: {exc.stdout!r}\nstderr: {exc.stderr!r}") from None
    assert done.returncode == 0, f"exit {done.returncode}\nstdout: {done.stdout}\nstderr: {done.stderr}"
    return done.stdout


def pool_scene(pool: str, scene: str) -> None:
    """Run ``scene``, which drives a pool with what ``pool_scenes`` has, in a process patched for ``pool``."""
    assert run_patched(pool, _POOL_SCENE + scene + "\nprint('passed')").splitlines()[-1] == "passed"
