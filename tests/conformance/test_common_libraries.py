"""Tasks that use common libraries pass their examination, and are right when they run green."""

from __future__ import annotations

import ast
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import ThreadingHTTPServer
from itertools import pairwise
from socketserver import StreamRequestHandler

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.postgres import Postgres
from tests.support.servers.web_services import LATENCY, Api
from tests.support.watch.worker_log import TOOL, examine
from tests.support.worker import REPOSITORY, Worker

HTTP = ("urllib", "requests", "httpx", "aiohttp", "botocore", "openai", "stripe")
DRIVERS = ("redis", "psycopg", "psycopg_pool", "psycopg2")
ORMS = ("django_orm", "sqlalchemy")
MAILERS = ("smtplib", "django_mail")
NAMES = {library: f"shop.with_{library}" for library in HTTP + DRIVERS + ORMS + MAILERS}
SDKS = [
    *("anthropic==2.25.0", "azure-storage-blob==12.31.1", "django-ses==4.11.1", "elasticsearch==9.6.2"),
    *("google-cloud-storage==3.18.2", "hvac==2.4.0", "minio==7.2.20", "opensearch-py==3.2.0", "PyGithub==2.11.0"),
    *("python-gitlab==9.1.0", "sendgrid==6.12.5", "slack-sdk==3.53.0", "twilio==9.14.1"),
]
BACKLOG = 20  # tasks for each library
UNPOOLED = (NAMES["psycopg"], NAMES["psycopg2"])  # these open a connection for each run
LIMITS = {f"limit {name}": {"max_running": BACKLOG} for name in UNPOOLED}
GREEN = ["--thread-safe", "-c", "100"]


class Server(ThreadingHTTPServer):
    """It also serves SMTP, and keeps the ``subjects`` of the mails."""

    request_queue_size = 128
    subjects: list[str]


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


def customers_of(library: str) -> list[str]:
    return [f"customer-{library}-{number}" for number in range(BACKLOG)]


def new_customer() -> list[str]:
    """The examination overlooks a value that a library sets if it is the same in all runs."""
    return [f"examined-{time.monotonic_ns()}"]


def environ_of(scene: Scene, database: str, api: Server, mailbox: Server) -> dict[str, str]:
    return {
        "BROKER": scene.url,
        "BACKEND": scene.results_url,
        "DATABASE": database,
        "API": f"http://127.0.0.1:{api.server_port}",
        "SMTP_PORT": str(mailbox.server_port),
        "no_proxy": "127.0.0.1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "NO_GCE_CHECK": "true",
    }


def create_orders(postgresql: Postgres) -> None:
    postgresql.execute("DROP TABLE IF EXISTS library_orders")
    postgresql.execute("CREATE TABLE library_orders (id serial PRIMARY KEY, customer text)")
    postgresql.execute("GRANT ALL ON library_orders, library_orders_id_seq TO PUBLIC")


def check_backlog(scene: Scene, worker: Worker, names: dict[str, str], subtests: pytest.Subtests) -> None:
    """Send the tasks of all libraries at once. Each must be right, and each library must let green runs overlap."""
    sent = {
        library: scene.send_each(name, [[customer] for customer in customers_of(library)])
        for library, name in names.items()
    }
    for library, ids in sent.items():
        with subtests.test(library):
            runs = [scene.client.AsyncResult(each).get(timeout=60) for each in ids]
            assert [run["answer"] for run in runs] == customers_of(library)
            assert {run["pid"] for run in runs} == {worker.pid}
            times = sorted((run["began"], run["ended"]) for run in runs)
            assert any(began < ended for (_, ended), (began, _) in pairwise(times))


@pytest.mark.full
@pytest.mark.timeout(720)
def test_libraries_suit_green_threads_and_are_right_there(
    open_scene: OpenScene, postgresql_session: Postgres, subtests: pytest.Subtests
) -> None:
    scene = open_scene("redis", results="redis")
    database = postgresql_session.url()
    create_orders(postgresql_session)
    with serving(Api) as api, serving(Mailbox) as mailbox:
        environ = environ_of(scene, database, api, mailbox)
        files = {"shop.py": load_program("common_libraries/shop")}
        with Worker(scene.folder, app="shop", files=files, arguments=["-c", "1", *TOOL], environ=environ) as worker:
            assert examine(scene, worker, NAMES.values(), new_customer) == dict.fromkeys(NAMES.values(), "")
        with Worker(scene.folder, app="shop", ini=LIMITS, arguments=GREEN, environ=environ) as worker:
            check_backlog(scene, worker, NAMES, subtests)

    orders = [customer for (customer,) in postgresql_session.execute("SELECT customer FROM library_orders")]
    for libraries, effects in (ORMS, orders), (MAILERS, mailbox.subjects):
        expected = [each for library in libraries for each in customers_of(library)]
        assert sorted(each for each in effects if not each.startswith("examined-")) == sorted(expected)


@pytest.mark.packages
@pytest.mark.timeout(1200)
def test_thirty_clients_suit_green_threads_and_their_hazards_are_found(
    open_scene: OpenScene, postgresql_session: Postgres, subtests: pytest.Subtests
) -> None:
    # The examination takes code outside a folder named "*-packages" for the project's.
    packages = install("sdk-packages", ["--constraint", str(REPOSITORY / "constraints.txt"), *SDKS], timeout=600.0)
    files = {"shop.py": load_program("common_libraries/shop")}
    files["sdks.py"] = load_program("common_libraries/sdks")
    tasks = [each for each in ast.parse(files["sdks.py"]).body if isinstance(each, ast.FunctionDef)]
    hazards = {f"sdks.{each.name}": place for each in tasks if (place := ast.get_docstring(each))}
    names = NAMES | {each.name: f"sdks.{each.name}" for each in tasks if not ast.get_docstring(each)}
    assert len(names) == 30

    scene = open_scene("redis", results="redis")
    create_orders(postgresql_session)
    with serving(Api) as api, serving(Mailbox) as mailbox:
        environ = environ_of(scene, postgresql_session.url(), api, mailbox)
        environ["PYTHONPATH"] = os.pathsep.join(map(str, [scene.folder, REPOSITORY, packages]))
        options = {"app": "sdks", "files": files, "environ": environ, "start_timeout": 120.0}
        with Worker(scene.folder, arguments=["-c", "1", *TOOL], **options) as worker:
            assert examine(scene, worker, names.values(), new_customer) == dict.fromkeys(names.values(), "")
            findings = examine(scene, worker, hazards, new_customer)
        with Worker(scene.folder, ini=LIMITS, arguments=GREEN, **options) as worker:
            check_backlog(scene, worker, names, subtests)
    for name, place in hazards.items():
        assert f" {place} in " in findings[name]
