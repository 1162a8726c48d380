"""Tasks that use common libraries go green by themselves and stay right, at the first start and after a deploy."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from socketserver import StreamRequestHandler
from typing import Any

import pytest

from tests.support.celery_compat.promotion import causes_of, promote
from tests.support.programs import fill, load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.postgres import Postgres
from tests.support.worker import Worker

pytestmark = pytest.mark.full

HTTP = ("urllib", "requests", "httpx", "aiohttp", "botocore", "openai", "stripe")
DRIVERS = ("redis", "psycopg", "psycopg_pool", "psycopg2")
ORMS = ("django_orm", "sqlalchemy")
MAILERS = ("smtplib", "django_mail")
NAMES = {library: f"shop.with_{library}" for library in HTTP + DRIVERS + ORMS + MAILERS}
WARM_UP = dict.fromkeys(NAMES.values(), ("warm-up",))
LATENCY = 0.1  # seconds
BACKLOG = 20  # tasks for each library


class Server(ThreadingHTTPServer):
    """It also serves SMTP, and keeps the ``subjects`` of the mails."""

    request_queue_size = 128
    subjects: list[str]


class Api(BaseHTTPRequestHandler):
    """Answers with the last part of the path."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        time.sleep(LATENCY)
        body = json.dumps({"id": self.path.rpartition("/")[2]}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args: Any) -> None:
        pass


class Mailbox(StreamRequestHandler):
    """Accepts every mail."""

    server: Server

    def handle(self) -> None:
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            command = line[:4].upper()
            if command == b"DATA":
                self.wfile.write(b"354 go on\r\n")
                self.read_mail()
            self.wfile.write(b"221 bye\r\n" if command == b"QUIT" else b"250 ok\r\n")

    def read_mail(self) -> None:
        for line in self.rfile:
            if line == b".\r\n":
                break
            if line.startswith(b"Subject: "):
                self.server.subjects.append(line.decode().removeprefix("Subject: ").strip())
        time.sleep(LATENCY)


@contextmanager
def serving(handler: type[StreamRequestHandler]) -> Iterator[Server]:
    with Server(("127.0.0.1", 0), handler) as server:
        server.subjects = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def customers_of(library: str, release: int) -> list[str]:
    return [f"{library}-{release}-{number}" for number in range(BACKLOG)]


def check_backlog(scene: Scene, worker: Worker, release: int, subtests: pytest.Subtests) -> None:
    """Send the tasks of all libraries at once. Each must be right, and each library must let green runs overlap."""
    sent = {
        library: scene.send_each(name, [[customer] for customer in customers_of(library, release)])
        for library, name in NAMES.items()
    }
    for library, ids in sent.items():
        with subtests.test(library, release=release):
            runs = [scene.client.AsyncResult(each).get(timeout=60) for each in ids]
            assert [run["answer"] for run in runs] == customers_of(library, release)
            assert {run["release"] for run in runs} == {release}
            green = sorted((run["began"], run["ended"]) for run in runs if run["pid"] == worker.pid)
            assert any(began < ended for (_, ended), (began, _) in pairwise(green)), causes_of(scene, WARM_UP)


@pytest.mark.timeout(480)
def test_libraries_go_green_and_stay_right_across_a_deploy(
    open_scene: OpenScene, postgresql_session: Postgres, subtests: pytest.Subtests
) -> None:
    scene = open_scene("redis", results="redis")
    database = postgresql_session.url()
    postgresql_session.execute("CREATE TABLE library_orders (id serial PRIMARY KEY, customer text)")
    postgresql_session.execute("GRANT ALL ON library_orders, library_orders_id_seq TO PUBLIC")
    with serving(Api) as api, serving(Mailbox) as mailbox:
        environ = {
            "BROKER": scene.url,
            "BACKEND": scene.results_url,
            "DATABASE": database,
            "API": f"http://127.0.0.1:{api.server_port}",
            "SMTP_PORT": str(mailbox.server_port),
            "no_proxy": "127.0.0.1",
        }
        for release, first_cause in (1, "new"), (2, "changed"):
            files = {"shop.py": fill(load_program("common_libraries/shop"), release=release)}
            with Worker(scene.folder / f"release{release}", app="shop", files=files, environ=environ) as worker:
                assert causes_of(scene, WARM_UP) == dict.fromkeys(WARM_UP, first_cause)
                promote(scene, WARM_UP)
                check_backlog(scene, worker, release, subtests)

    orders = [customer for (customer,) in postgresql_session.execute("SELECT customer FROM library_orders")]
    for libraries, effects in (ORMS, orders), (MAILERS, mailbox.subjects):
        expected = [each for library in libraries for release in (1, 2) for each in customers_of(library, release)]
        assert sorted(each for each in effects if each != "warm-up") == sorted(expected)
