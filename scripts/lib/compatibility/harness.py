"""Starts servers and workers for the suites of ``scripts/test-compatibility``."""

from __future__ import annotations

import itertools
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from celery import Celery

REPOSITORY = Path(__file__).resolve().parents[3]
START_TIMEOUT = 120.0
WORKERS = {
    "green": "greenworker worker -A {app} --isolation green -c 20",
    "child": "greenworker worker -A {app}",
    "prefork": "celery -A {app} worker --pool prefork",
}
_ports = itertools.count(20000)  # the network namespace is ours, so all are free


def require_loopback_only() -> None:
    """Exit unless this process is cut off from the network."""
    routes = Path("/proc/net/route").read_text().splitlines()[1:]
    if routes:
        sys.exit("Expected a network with only loopback, but there are routes. Use scripts/test-compatibility.")


def wait_until(condition: Callable[[], object], timeout: float) -> bool:
    """Poll ``condition``, and return whether it became true in time."""
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True


def wait_for_port(port: int) -> None:
    def is_open() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    if not wait_until(is_open, START_TIMEOUT):
        raise TimeoutError(f"expected a server on port {port} within {START_TIMEOUT} s")


@contextmanager
def running(command: str, folder: Path, environ: Mapping[str, str] = {}) -> Iterator[subprocess.Popen[bytes]]:
    """Run ``command`` until the block ends. ``folder`` is its home, and gets its output as the file ``log``."""
    folder.mkdir(parents=True, exist_ok=True)
    places = {"HOME": str(folder), "STATE_DIRECTORY": str(folder / "state"), "PYTHONPATH": str(REPOSITORY)}
    with (folder / "log").open("ab") as log:
        process = subprocess.Popen(
            command.split(),
            cwd=folder,
            env={**os.environ, **places, **environ},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        # Children have process groups of their own, so the whole session is killed.
        for pid in (int(each) for each in os.listdir("/proc") if each.isdigit()):  # noqa: PTH208
            with suppress(ProcessLookupError):
                if os.getsid(pid) == process.pid:
                    os.kill(pid, signal.SIGKILL)
        process.wait()


@contextmanager
def worker(
    kind: str, app: str, folder: Path, environ: Mapping[str, str] = {}
) -> Iterator[tuple[Celery, subprocess.Popen[bytes]]]:
    """Run one of ``WORKERS`` with a broker of its own, and yield a client and the worker's process."""
    port = next(_ports)
    url = f"redis://127.0.0.1:{port}"
    with running(f"redis-server --bind 127.0.0.1 --port {port} --loglevel warning", folder / "redis"):
        wait_for_port(port)
        with (
            running(WORKERS[kind].format(app=app), folder, {"BROKER": url, **environ}) as process,
            Celery(broker=url, backend=url, set_as_current=False) as client,
        ):
            yield client, process
