"""The modules that a worker process imports at startup, which cost memory and time on every start."""

from __future__ import annotations

import subprocess
import sys

from tests.support.greenproc import run_patched
from tests.support.programs import load_program

# Each takes 0.1 to 10 MB and few workers need it. Modules that kombu imports if installed (yaml, msgpack) are excluded.
WHERE_NEEDED = (
    "asyncio",
    "cronsim",
    "difflib",
    "greenworker.worker.beat.scheduler",
    "greenworker.broker.redis.limits",
    "greenworker.execution.isolation.children.pool",
    "greenworker.integrations.django.connections",
    "greenworker.watch",
    "hashlib",
    "http.client",
    "redis",
    "statistics",
    "zoneinfo",
    "zstandard",
)


def test_rarely_needed_modules_are_imported_lazily() -> None:
    printed = run_patched(
        "gevent",
        load_program("worker_imports/worker"),
        *WHERE_NEEDED,
    )
    assert printed.split() == []


def test_supervisor_imports_no_heavy_modules() -> None:
    """It needs 20 MB. Importing the app and kombu would raise that to 34 MB."""
    code = load_program("worker_imports/supervisor")
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout.strip() == "[]"


def test_importing_the_hooks_imports_none_of_their_libraries() -> None:
    assert run_patched("gevent", load_program("worker_imports/hooks")).split() == []
