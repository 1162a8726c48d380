"""A Celery project's worker stays operable while its tasks hold more sockets than ``select`` can wait on."""

from __future__ import annotations

import http.client
import json
import re
import resource
import signal
import socket
import sqlite3
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

from greenworker.settings.urls import database_path
from tests.conftest import skip_or_fail
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, Marks, OpenScene, Scene
from tests.support.servers import postgres, rabbitmq, redis_server
from tests.support.worker import run_in_process

TOKEN = "0123456789abcdef"
TIMEOUT = 90.0
SPARE = 100  # slots and descriptors beyond those of the calls
FD_SETSIZE = 1_024
VIEWS = (
    *("/", "/livez", "/readyz", "/metrics", "/status", "/history", "/fleet", "/tasks", "/search", "/performance"),
    *("/delayed", "/keys", "/running", "/dead?queue=celery", "/failed", "/failed/tasks?name=shop.fail"),
)
INSPECTIONS = (
    *("active", "reserved", "scheduled", "query_task none", "task_history", "task_costs", "task_failures", "revoked"),
    *("slow", "stacks", "ping", "stats", "active_queues", "registered", "conf", "report", "clock", "hub", "isolation"),
    *("services", "memsample", "memdump"),
)
CONTROLS = (
    *("revoke none", "unrevoke none", "revoke_by_stamped_headers batch=1", "terminate nothing"),
    *("terminate_task shop.fail", "rate_limit shop.fail 10/s", "time_limit shop.fail soft=30s", "add_consumer mail"),
    *("pause mail", "resume mail", "drop_waiting mail", "cancel_consumer mail", "pool_grow", "pool_shrink"),
    *("enable_events", "heartbeat", "disable_events"),
)
Outage = Callable[[], AbstractContextManager[object]]


def keep_file_limit(stack: ExitStack) -> int:
    """Have ``stack`` restore this process's limit on open files, and return the hard limit."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
    return limits[1]


class Site:
    """A supervised worker, and the server that keeps the calls of its tasks waiting."""

    def __init__(self, scene: Scene, pool: str, count: int, stack: ExitStack) -> None:
        self.scene = scene
        self.count = count
        self.calls: list[socket.socket] = []
        self.marks = Marks(scene)
        self._server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=count))
        self._server.settimeout(TIMEOUT)
        environ = {"BROKER": scene.url, "BACKEND": scene.results_url}
        if scene.url.startswith(("sqlite", "postgresql")):  # not a valid broker_url for Celery
            del environ["BROKER"]
        (scene.folder / "shop.py").write_text(load_program("many_sockets/shop"))
        self.worker = scene.worker(
            app="shop:app",
            arguments=["-P", pool, "-c", str(count + SPARE)],
            environ=environ,
            worker={"processes": 1},
            log={"format": "text"},
            http={"listen": "127.0.0.1:0", "token": TOKEN},
            **{"task shop.in_child": {"isolation": "process"}},
        )
        # The worker inherits a shell's usual limit, and has to raise it.
        hard_limit = keep_file_limit(stack)
        resource.setrlimit(resource.RLIMIT_NOFILE, (FD_SETSIZE, hard_limit))
        stack.callback(self.answer)
        stack.callback(self.worker.start().kill)
        stack.callback(lambda: print(re.sub(r".*Task shop.hold.*\n", "", self.worker.output)))  # shown with a failure
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        self._url = re.findall(r"http://[\d.:]+", self.worker.wait_for_line("Serving HTTP at"))[0]

    def hold(self) -> list[str]:
        """Start the tasks, wait until all have connected, and return their ids."""
        ids = []
        while len(ids) < self.count:  # in batches that fit the kernel's backlog
            batch = self.scene.send("shop.hold", self._server.getsockname()[1], count=min(2_000, self.count - len(ids)))
            self.calls += [self._server.accept()[0] for _ in batch]
            ids += batch
        return ids

    def take_free_descriptors(self) -> None:
        """Have the tasks open more sockets, which get the low descriptors that the worker has closed."""
        for call in self.calls[-SPARE:]:
            call.sendall(b"+")
        self.calls[:0] = [self._server.accept()[0] for _ in range(SPARE)]

    def answer(self) -> None:
        while self.calls:
            self.calls.pop().close()

    def run(self, task: str, *args: Any) -> Any:
        return self.scene.call(f"shop.{task}", *args).get(timeout=TIMEOUT)

    def use_kombu(self, text: str, task: str = "use_kombu") -> Any:
        result = self.run(task, text)
        wait_until(lambda: text in self.marks.lines(), TIMEOUT, "the boot step gets the message")
        return result

    def command(self, line: str, code: int = 0) -> str:
        actual, output = run_in_process(self.scene.folder, *line.split(), "-C", str(self.scene.folder / "client.ini"))
        assert actual == code, f"{line}: {output[-2_000:]}"
        return output

    def nodes(self) -> list[str]:
        return [node for reply in self.scene.client.control.ping(timeout=2.0, limit=1) for node in reply]

    def is_ready(self) -> bool:
        with closing(http.client.HTTPConnection(self._url.removeprefix("http://"), timeout=TIMEOUT)) as connection:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == HTTPStatus.OK

    def request(self, path: str, **body: Any) -> str:
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        request = urllib.request.Request(self._url + path, json.dumps(body).encode() if body else None, headers)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
                return str(response.read().decode())
        except urllib.error.HTTPError as error:
            with error:
                raise AssertionError(f"{path}: {error.code} {error.read()!r}") from None


@contextmanager
def stopped(server: Any) -> Iterator[None]:
    server.stop()
    yield
    server.start()


@contextmanager
def locked(url: str) -> Iterator[None]:
    with closing(sqlite3.connect(database_path(url), timeout=TIMEOUT)) as connection:
        connection.execute("BEGIN EXCLUSIVE")
        yield


@pytest.fixture
def open_site(
    request: pytest.FixtureRequest, open_scene: OpenScene, tmp_path: Path
) -> Iterator[Callable[[str, str, int], tuple[Site, Outage]]]:
    """A factory of a site with a broker of its own, and of what makes that broker unavailable."""

    def open_site(broker: str, pool: str, count: int) -> tuple[Site, Outage]:
        if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 2 * count:
            skip_or_fail(request, f"the hard limit on open files is below {2 * count} (ulimit -Hn)")
        server: Any
        if broker == "sqlite":
            scene = open_scene(results="redis")
            return Site(scene, pool, count, stack), partial(locked, scene.url)
        if broker == "redis":
            skip_or_fail(request, redis_server.missing())
            server = stack.enter_context(redis_server.RedisServer(tmp_path / "redis"))
            scene = open_scene(url=server.url(), results=server.url(1))
        elif broker == "postgresql":
            skip_or_fail(request, postgres.missing())
            server = stack.enter_context(postgres.Postgres(connections=100))
            scene = open_scene(broker, url=server.new_broker(), results="redis")
        else:
            skip_or_fail(request, rabbitmq.missing())
            server = rabbitmq.RabbitMQ(tmp_path / "rabbitmq")
            stack.callback(server.kill)
            server.start()
            scene = open_scene(url=server.url, results="redis")
        stack.callback(scene.close)
        return Site(scene, pool, count, stack), partial(stopped, server)

    with ExitStack() as stack:
        yield open_site


def check_tasks(site: Site) -> None:
    assert site.use_kombu("green") == "green"
    assert site.run("use_select") >= FD_SETSIZE
    assert site.use_kombu("child", "in_child") < SPARE


def check_views(site: Site) -> None:
    wait_until(site.is_ready, TIMEOUT, "/readyz")
    for path in VIEWS:
        site.request(path)
    assert "shop.hold" in site.request("/tasks")


def check_outage(site: Site, outage: Outage, running_id: str) -> None:
    with outage():
        site.worker.wait_for_line("Remote control cannot reach|locked", TIMEOUT)
        site.take_free_descriptors()
    wait_until(site.nodes, TIMEOUT, "a reply to ping")
    site.command(f"control revoke {running_id} terminate=yes -t 60 -d {site.nodes()[0]}")

    wait_until(lambda: "REVOKED" in site.command(f"inspect task_history {running_id} -t 60 -d {site.nodes()[0]}"))
    assert site.use_kombu("reconnected") == "reconnected"


def check_shutdown(site: Site, running: int, answered: int) -> None:
    site.worker.send(signal.SIGTERM)
    site.worker.wait_for_line(rf"Warm shutdown: .* running tasks \({running}\)", TIMEOUT)
    site.answer()
    assert site.worker.wait(TIMEOUT) == 0
    assert site.marks.lines().count("answered") == answered
    assert "out of range" not in site.worker.output


def test_1100_sockets(open_site: Callable[..., tuple[Site, Outage]]) -> None:
    site, outage = open_site("redis", "gevent", 1_100)
    ids = site.hold()
    check_views(site)
    check_tasks(site)
    check_outage(site, outage, ids[0])
    check_shutdown(site, site.count - 1, site.count - 1)


@pytest.mark.full
@pytest.mark.parametrize("preload", ["yes", "no"])
def test_forks_of_a_project_that_opens_1100_sockets_at_import(open_scene: OpenScene, preload: str) -> None:
    """The template and beat's process have those sockets too, and no green ``select``."""
    scene = open_scene("redis", results="redis")
    (scene.folder / "shop.py").write_text(load_program("many_sockets/shop"))
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "SOCKETS_AT_IMPORT": "1100"}
    settings = {"processes": 2, "preload": "yes", "pool": "threads"} if preload == "yes" else {}
    with ExitStack() as stack:
        hard_limit = keep_file_limit(stack)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        worker = stack.enter_context(scene.worker(app="shop:app", arguments=["-B"], environ=environ, worker=settings))
        wait_until(lambda: Marks(scene).count >= 3 or "out of range" in worker.output, TIMEOUT, "beat's tasks")
        assert worker.stop() == 0
    assert "out of range" not in worker.output


def check_commands(site: Site, running_id: str) -> None:
    (node,) = site.nodes()
    for line in INSPECTIONS:
        site.command(f"inspect {line} -t 60 -d {node}")
    for line in CONTROLS:
        site.command(f"control {line} -t 60 -d {node}")
    for line in "pause_task shop.fail", "resume_task shop.fail", "max_running shop.fail 1", "max_running shop.fail 0":
        site.command(f"control {line} -t 3")
    assert node in site.command("status -t 3")
    assert "shop.hold" in site.command(f"task {running_id} -t 3")
    assert "shop.use_kombu" in site.command("top --once --total -t 3")
    assert "celery" in site.command("queues")
    assert f"1 replied: {node}" in site.command("doctor -t 3")
    assert "called" in site.command('call shop.use_kombu "called" --wait')
    assert "worker-heartbeat" in site.command("events --json --limit 1")
    assert "shop.hold" in site.command("history")
    site.scene.call("shop.fail")
    wait_until(lambda: "no stock" in site.request("/failed"), TIMEOUT)
    assert "shop.fail" in site.command("failed list")
    site.command("failed retry --task shop.fail")
    site.command("dead list", code=1)  # there are none
    site.command("purge --task shop.in_child --force")


def check_actions(site: Site, running_id: str) -> None:
    assert "in hold" in site.request(f"/stack?id={running_id}")
    failed = site.scene.call("shop.fail")
    wait_until(lambda: failed.id in site.request("/tasks?state=FAILURE"), TIMEOUT)
    assert "no stock" in site.request(
        f"/traceback?node={site.nodes()[0]}&name=shop.fail&state=FAILURE&exception=ValueError"
    )
    for path in "/pause", "/resume":
        site.request(path, queue="celery")
    for path in "/pause_task", "/resume_task", "/terminate_task", "/purge_task":
        site.request(path, task="shop.fail")
    site.request("/max_running", task="shop.fail", count=0)
    site.request("/revoke", ids=["none"])
    for path in "/dead/retry", "/dead/drop":
        site.request(path, queue="celery", ids=["none"])
    for path in "/failed/retry", "/failed/drop":
        site.request(path, name="shop.fail", exception="ValueError")


def check_reload(site: Site) -> None:
    """The new worker takes tasks while the calls of the old one go on."""
    assert run_in_process(site.scene.folder, "reload", str(site.worker.pid))[0] == 0
    site.worker.wait_for_line(rf"Quiet: .* {site.count - 1} running", TIMEOUT)
    assert site.use_kombu("reloaded") == "reloaded"
    site.answer()
    wait_until(lambda: site.marks.lines().count("answered") == site.count - 1, TIMEOUT, "the old worker's calls end")


@pytest.mark.scale
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
@pytest.mark.parametrize("broker", BROKERS)
def test_10000_sockets(open_site: Callable[..., tuple[Site, Outage]], broker: str, pool: str) -> None:
    site, outage = open_site(broker, pool, 10_000)
    ids = site.hold()
    check_views(site)
    check_tasks(site)
    check_commands(site, ids[0])
    check_actions(site, ids[0])
    check_outage(site, outage, ids[0])
    check_views(site)
    check_reload(site)
    site.hold()
    check_shutdown(site, site.count, 2 * site.count - 1)
