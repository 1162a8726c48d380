"""What a worker process has imported when it is ready to make its worker: memory and time of every start."""

from __future__ import annotations

import subprocess
import sys

from tests.support.greenproc import run_patched
from tests.support.programs import load_program

# Each is 0.1 to 10 MB, and for few workers. What kombu imports where it is installed (yaml, msgpack) is not ours.
WHERE_NEEDED = (
    "asyncio",
    "cronsim",
    "greenworker.beat.scheduler",
    "greenworker.broker.redis.limits",
    "hashlib",
    "http.client",
    "redis",
    "zoneinfo",
    "zstandard",
)


def test_what_few_workers_need_is_imported_where_it_is_needed() -> None:
    printed = run_patched(
        "gevent",
        load_program("worker_imports/worker"),
        *WHERE_NEEDED,
    )
    assert printed.split() == []


def test_a_supervisor_takes_little_memory() -> None:
    """It needs 20 MB; with the app and kombu, which it can do without, it would be 34."""
    code = load_program("worker_imports/supervisor")
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout.strip() == "[]"
