"""A call lasts until its body has been read, and fails if that breaks off or times out. The clients are real."""

import socket
import struct
import threading
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import version

import pytest
import redis

from greenworker.protocol.costs import describe_tasks
from tests.support import speed
from tests.support.celery_compat.celery_versions import install
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import REPOSITORY, Worker

pytestmark = pytest.mark.full

NODE = f"worker@{socket.gethostname()}"
PLACES = ["green", "child"]
CLIENTS = ["urllib", "requests", "requests_block", "httpx", "async_httpx", "httpx2", "aiohttp", "aiohttp_total"]
EVENT = b'event: message_start\ndata: {"type": "message_start", "message": {"content": []}, "choices": []}\n\n'
CHUNK = b"%x\r\n%s\r\n" % (len(EVENT), EVENT)
SERVER_ENDINGS = ["finish", "finish_sized", "cut", "cut_sized", "reset"]
TASK_ENDINGS = ["stall", "close", "raise"]
FAILING = {"cut", "cut_sized", "reset", "stall"}
CHUNK_INTERVAL = 0.01


class Streams(BaseHTTPRequestHandler):
    """The path names an ending, which follows the first chunk once the test releases it, or a number of chunks."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        released = self.server.released
        ending = self.path.split("/")[1]
        is_sized = ending.endswith("sized")
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header(*("Content-Length", 2 * len(EVENT)) if is_sized else ("Transfer-Encoding", "chunked"))
        self.end_headers()
        self.close_connection = True
        with suppress(ConnectionError):  # the task has closed the response
            self.wfile.write(EVENT if is_sized else CHUNK)
            if ending.isdigit():
                for _ in range(int(ending)):
                    time.sleep(CHUNK_INTERVAL)
                    self.wfile.write(CHUNK)
            else:
                released.wait(60)
            if ending == "reset":
                self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                self.connection.close()
            elif ending not in FAILING:
                self.wfile.write(EVENT if is_sized else b"0\r\n\r\n")

    def do_POST(self):
        self.do_GET()

    def log_message(self, *args):
        pass


class Readers:
    """A worker, and the server that its tasks call."""

    def __init__(self, scene, server, steps):
        self.scene = scene
        self.server = server
        self.steps = steps
        self.host = f"127.0.0.1:{server.server_port}"
        self.inspect = scene.client.control.inspect(NODE, 20.0)

    def send(self, task, *args):
        self.server.released = threading.Event()
        self.steps.delete("steps", "leave")
        return self.scene.celery.send_task(task, args)

    def service(self):
        return self.inspect.services().get(self.host, {"running": 0, "refusals": 0})

    def expect(self, **figures):
        wait_until(lambda: figures.items() <= self.service().items(), 10.0, state=self.service)

    def check_ending(self, task, client, ending):
        refusals = self.service()["refusals"]
        result = self.send(task, client, f"http://{self.host}/{ending}", ending)
        try:
            assert self.steps.blpop("steps", 60)[1] == b"reading"
            if ending in SERVER_ENDINGS:
                self.expect(running=1, refusals=refusals)
                self.server.released.set()
            assert self.steps.blpop("steps", 60)[1] == b"done"
            self.expect(running=0, refusals=refusals + (ending in FAILING))
        finally:
            self.server.released.set()
            self.steps.rpush("leave", "")
            error = result.get(60)
        ignores_length = client == "urllib" or ("requests" in client and version("urllib3").startswith("1."))
        is_unnoticed = ignores_length and ending == "cut_sized"
        assert bool(error) == (ending in {*FAILING, "raise"} and not is_unnoticed), error

    def check_endings(self, client, body="read"):
        for place in PLACES:
            for ending in SERVER_ENDINGS + TASK_ENDINGS:
                try:
                    self.check_ending(f"{place}.{body}", client, ending)
                except AssertionError as exc:
                    exc.add_note(f"with {client} in {place}.{body}, and the ending {ending}")
                    raise


@contextmanager
def open_readers(open_scene, **environ):
    scene = open_scene("redis", results="redis")
    environ.update(BROKER=scene.url, BACKEND=scene.results_url)
    ini = {"task child.*": {"isolation": "process"}, "task green.*": {"isolation": "green"}}
    files = {"readers.py": load_program("observed_calls/readers")}
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Streams) as server,
        redis.Redis.from_url(scene.results_url, socket_timeout=90) as steps,
        Worker(scene.folder, app="readers", ini=ini, files=files, environ=environ) as worker,
    ):
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield Readers(scene, server, steps)
        finally:
            server.shutdown()
        assert "Cannot observe" not in worker.output


@pytest.fixture(scope="module")
def readers(open_module_scene):
    with open_readers(open_module_scene) as readers:
        yield readers


@pytest.mark.parametrize("client", [*CLIENTS, "openai", "async_openai"])
def test_a_call_ends_with_its_body_and_fails_only_if_that_is_lost(readers, client):
    readers.check_endings(client)


@pytest.mark.parametrize("client", ["async_httpx", "aiohttp"])
def test_async_def_tasks(readers, client):
    readers.check_endings(client, "read_async")


@pytest.mark.packages
def test_anthropic(open_scene):
    folder = install("anthropic", ["--no-compile", "anthropic"], timeout=300.0)
    with open_readers(open_scene, PYTHONPATH=f"{folder}:{REPOSITORY}") as readers:
        readers.check_endings("anthropic")
        readers.check_endings("async_anthropic")


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("client", ["requests", "async_httpx", "aiohttp"])
def test_the_time_of_a_stream_counts_for_its_host(readers, place, client):
    def seconds():
        rows = describe_tasks(readers.inspect.task_costs()["tasks"])
        return sum(row["hosts"].get(readers.host, 0.0) for row in rows)

    before = seconds()
    result = readers.send(f"{place}.read", client, f"http://{readers.host}/100", "finish")
    readers.steps.rpush("leave", "")
    assert result.get(60) == ""
    wait_until(lambda: seconds() > before, 10.0)
    speed.at_least(seconds() - before, 70 * CHUNK_INTERVAL, "seconds in calls, for 100 chunks")


@pytest.mark.parametrize("client", ["requests", "httpx", "async_httpx", "aiohttp"])
def test_no_hook_runs_for_each_chunk(readers, client):
    def count(chunks):
        return readers.send("green.count_hooks", client, f"http://{readers.host}/{chunks}").get(60)

    count(1)  # this may import the client
    # A hook would add two events for each chunk. A few more or less come from how often connecting has to wait.
    assert 0 < count(60) < count(30) + 30


@pytest.mark.parametrize("place", PLACES)
def test_abandoned_streams_neither_leak_nor_fail(readers, place):
    refusals = readers.service()["refusals"]
    readers.send(f"{place}.abandon", f"http://{readers.host}/cut").get(60)
    readers.expect(running=0, refusals=refusals)
    readers.server.released.set()
    wait_until(lambda: readers.send(f"{place}.count_calls").get(60) == 0, 10.0)
    readers.expect(running=0, refusals=refusals)
