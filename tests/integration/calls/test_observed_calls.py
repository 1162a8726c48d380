"""What a worker observes of a call, through real HTTP clients and SDKs."""

import os
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.worker import Worker

CLIENTS = ["urllib", "requests", "httpx", "async_httpx", "httpx2", "aiohttp"]
SDKS = ["openai", "anthropic", "stripe", "slack_sdk"]
# The status and headers of an answer, and then its refusal and is_error
ANSWERS = [
    (200, {"X-RateLimit-Remaining": "0"}, ("", False)),
    (403, {"X-RateLimit-Remaining": "7"}, ("", False)),
    (403, {"x-ratelimit-remaining": "0"}, ("HTTP 403", False)),
    (403, {"retry-after": "3"}, ("HTTP 403", False)),
    (429, {"Retry-After": "2"}, ("HTTP 429", False)),
    (500, {}, ("", True)),
    (503, {}, ("HTTP 503", False)),
    (529, {}, ("HTTP 529", False)),
]


class Answers(BaseHTTPRequestHandler):
    def do_GET(self):
        status, headers, _ = ANSWERS[int(self.path.split("/")[1])]
        self.send_response(status)
        for name, value in {**headers, "Content-Length": "2"}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"{}")

    def do_POST(self):
        self.do_GET()


@pytest.fixture(scope="module")
def url():
    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@contextmanager
def callers(open_scene, **environ):
    """Yield the function that runs a task."""
    scene = open_scene("redis", results="redis")
    environ.update(BROKER=scene.url, BACKEND=scene.results_url)
    ini = {"task child.*": {"isolation": "process"}, "task green.*": {"isolation": "green"}}
    files = {"callers.py": load_program("observed_calls/callers")}
    with Worker(scene.folder, app="callers", ini=ini, files=files, environ=environ) as worker:
        yield lambda task, *args: scene.celery.send_task(task, args).get(90)
        assert "Cannot observe" not in worker.output


@pytest.fixture(scope="module")
def run(open_module_scene):
    with callers(open_module_scene) as run:
        yield run


def check_client(run, client, url):
    for place in "green", "child":
        for number, (_, _, expected) in enumerate(ANSWERS):
            (seen,) = run(f"{place}.call", client, f"{url}/{number}")
            assert (seen["refusal"], seen["is_error"]) == expected, client


@pytest.mark.parametrize("client", CLIENTS)
def test_answers_are_classified(run, client, url):
    check_client(run, client, url)


@pytest.mark.packages
def test_sdks(open_scene, url):
    folder = install("sdks", ["--no-compile", *SDKS], timeout=300.0)
    with callers(open_scene, PYTHONPATH=os.fspath(folder)) as run:
        for client in SDKS:
            check_client(run, client, url)


@pytest.mark.parametrize("place", ["green", "child"])
def test_a_logger_whose_name_is_no_text_fails_no_task(run, place):
    run(f"{place}.log")
