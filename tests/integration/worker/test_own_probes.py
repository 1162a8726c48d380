"""A project's own HTTP probe cannot work with several processes as in prefork, and the worker says so."""

from __future__ import annotations

from pathlib import Path

import pytest
import requests

from greenworker.errors import EXIT_SOFTWARE
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.rabbitmq import free_port
from tests.support.worker import Worker

pytestmark = pytest.mark.full


def worker_with_probe(folder: Path, url: str, opened_in: str, port: int, *flags: str) -> Worker:
    files = {"shop.py": load_program("blocked_probes/probe_server")}
    environ = {"BROKER": url, "PORT": str(port), "OPENED_IN": opened_in}
    return Worker(folder, app="shop", files=files, environ=environ, arguments=flags)


def status_at(port: int) -> int | None:
    try:
        return requests.get(f"http://127.0.0.1:{port}", timeout=20.0).status_code
    except requests.ConnectionError:
        return None


def test_step_that_opens_a_port_in_each_process_is_explained(redis_url: str, tmp_path: Path) -> None:
    worker = worker_with_probe(tmp_path, redis_url, "step", free_port(), "--processes", "2")
    worker.launch()
    assert worker.wait(60.0) == EXIT_SOFTWARE
    worker.wait_for_line(r"Health.*Address already in use.*Each worker process runs.*\[http\] listen.*/livez")


@pytest.mark.parametrize("opened_in", ["worker_init", "worker_ready"])
def test_server_in_template_is_explained(opened_in: str, redis_url: str, tmp_path: Path) -> None:
    port = free_port()
    with worker_with_probe(tmp_path, redis_url, opened_in, port, "--processes", "2") as worker:
        wait_until(lambda: status_at(port) == 503)
        worker.wait_for_line(rf"server on 127.0.0.1:{port} runs in the template.*Health.*\[http\] listen.*/livez")


@pytest.mark.parametrize("opened_in", ["step", "worker_ready"])
def test_probe_passes_with_one_process(opened_in: str, redis_url: str, tmp_path: Path) -> None:
    port = free_port()
    with worker_with_probe(tmp_path, redis_url, opened_in, port):
        wait_until(lambda: status_at(port) == 200)
