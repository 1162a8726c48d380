"""SQLAlchemy's engines open more connections than in prefork only while the server has room."""

from __future__ import annotations

import time

import pytest

from greenworker.base.resources import cpu_count
from greenworker.integrations.django.database_pool import STALL_TIMEOUT
from tests.conftest import skip_or_fail
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.integrations.held_connections import connections_of, finish, queried, start_waiting
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers import pgbouncer
from tests.support.servers.postgres import Postgres, missing

pytestmark = pytest.mark.full


@pytest.fixture
def server(request):
    skip_or_fail(request, missing())
    with Postgres(100) as server:
        yield server


@pytest.fixture
def scene(open_scene):
    scene = open_scene("redis", results="redis", app="shop:app")
    (scene.folder / "shop.py").write_text(load_program("libraries/large_engines"))
    return scene


def start(scene, url, flags="-c 200", names=("worker",)):
    """The baseline of such a large -c is one task for each core."""
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": url}
    return scene.start(*names, environ=environ, arguments=[*flags.split(), "--isolation", "green"])


def failures(scene, ids):
    return [outcome for outcome in map(scene.outcome, ids) if outcome is not None]


@pytest.mark.parametrize(
    ("driver", "names", "engines"),
    [
        ("psycopg2", ["one"], [(0,), (1,), (2,)] * 150),
        ("psycopg", ["one", "two"], [(0,), (1,), (2,)] * 150),
        ("psycopg", ["one"], [(0, 1), (1, 0), (2, 2)] * 40),
    ],
    ids=["three-engines", "two-workers", "crosswise-and-nested"],
)
def test_no_task_is_lost(scene, server, driver, names, engines):
    workers = start(scene, server.url(f"postgresql+{driver}"), names=names)
    assert not failures(scene, scene.send_each("hold", engines))
    assert not any("Cannot ask" in worker.output for worker in workers)


def test_the_holder_of_a_lock_gets_its_second_connection(scene, server):
    server.execute("ALTER ROLE shop CONNECTION LIMIT 40")
    start(scene, server.url())
    assert not failures(scene, scene.send("nest_under_lock", count=150))


def test_a_quarter_stays_free(scene, server):
    server.execute("ALTER ROLE shop CONNECTION LIMIT 40")
    ids = start_waiting(scene, 60)
    (worker,) = start(scene, server.url())
    wait_until(lambda: queried(scene) >= 28, timeout=60)
    worker.wait_for_line("Tasks wait for SQLAlchemy's connections", timeout=60)
    assert connections_of(server, "shop") <= 37  # 30, a fifth more in case of a deadlock, and one to ask
    finish(scene, ids)
    assert "too many" not in server.log


def peak_until(server, is_done):
    counts = []
    wait_until(lambda: counts.append(connections_of(server, "shop")) or is_done(), timeout=90)
    return max(counts)


def test_first_and_second_connections_leave_the_same_quarter(scene, server):
    server.execute("ALTER ROLE shop CONNECTION LIMIT 40")
    ids = scene.send_each("hold", [(0, 0)] * 100)
    start(scene, server.url())
    peak = peak_until(server, scene.client.AsyncResult(ids[-1]).ready)
    assert peak <= 35 + cpu_count()  # 30, those that ask or are closing, and prefork's second connections
    assert not failures(scene, ids)


def test_slow_tasks_with_second_connections_are_no_deadlock(scene, server):
    def held():
        return len(list(scene.folder.glob("outer-*"))) + queried(scene)

    allowed = 30 + 2 * cpu_count()  # with prefork's second connections, and some in case of a deadlock
    server.execute("ALTER ROLE shop CONNECTION LIMIT 40")
    ids = scene.send_each("nest_and_wait", [(number,) for number in range(40)])
    start(scene, server.url())
    wait_until(lambda: queried(scene) > cpu_count(), timeout=60)
    deadline = time.monotonic() + 7 * STALL_TIMEOUT
    wait_until(lambda: held() > allowed or time.monotonic() > deadline, timeout=60)
    assert held() <= allowed
    finish(scene, ids)


def test_the_holder_of_a_lock_passes_second_connections_that_wait_for_it(scene, server):
    ids = scene.send("lock_then_nest") + start_waiting(scene, 20)
    ids += scene.send_each("lock_in_nested_connection", [(f"nested-{number}",) for number in range(4)])
    start(scene, server.url())
    wait_until(lambda: queried(scene) == 25, timeout=60)
    server.execute("ALTER ROLE shop CONNECTION LIMIT 35")  # any further connection takes from the quarter
    (scene.folder / "nest").touch()
    wait_until(lambda: server.execute("SELECT count(*) FROM pg_locks WHERE NOT granted") == [(4,)], timeout=40)
    finish(scene, ids)


def leave_idle_connections(scene, count):
    before = queried(scene)
    ids = scene.send_each("query_and_wait", [(f"idle-{number}", 0, "rest") for number in range(count)])
    wait_until(lambda: queried(scene) == before + count, timeout=60)
    (scene.folder / "rest").touch()
    assert not failures(scene, ids)


def test_idle_connections_give_way_to_another_engine(scene, server):
    server.execute("ALTER ROLE shop CONNECTION LIMIT 64")
    ids = start_waiting(scene, 28)  # these keep the first engine's limit raised
    (worker,) = start(scene, server.url())
    wait_until(lambda: queried(scene) == 28, timeout=60)
    leave_idle_connections(scene, 18)
    ids += scene.send_each("query_and_wait", [(f"other-{number}", 1) for number in range(40)])
    wait_until(lambda: queried(scene) >= 28 + 18 + 16, timeout=60)
    worker.wait_for_line("Tasks wait for SQLAlchemy's connections", timeout=60)
    assert connections_of(server, "shop") <= 52  # 48, a fifth of this engine's in case of a deadlock, and one to ask
    finish(scene, ids)
    assert not failures(scene, scene.send_each("hold", [(0,)] * 30))
    assert "too many" not in server.log


def test_after_a_backlog_other_workers_get_the_room_back(scene, server):
    start(scene, server.url("postgresql+psycopg2"))
    leave_idle_connections(scene, 40)
    wait_until(lambda: connections_of(server, "shop") == min(cpu_count(), 40), timeout=60)


@pytest.mark.parametrize("pool", ["eventlet", "threads"])
def test_in_a_named_pool_twenty_tasks_need_no_room(scene, server, pool):
    server.execute("ALTER ROLE shop CONNECTION LIMIT 22")
    ids = start_waiting(scene, 20)
    (worker,) = start(scene, server.url(), f"-P {pool} -c 200")
    wait_until(lambda: queried(scene) == 20, timeout=60)
    finish(scene, ids)
    assert "Tasks wait for SQLAlchemy's connections" not in worker.output


def test_as_many_as_in_prefork_need_no_room_and_a_refused_task_waits(scene, server):
    server.execute("ALTER ROLE shop CONNECTION LIMIT 20")
    ids = start_waiting(scene, 19)
    start(scene, server.url(), "-c 200 --children 22")
    wait_until(lambda: queried(scene) == 19, timeout=60)
    ids += start_waiting(scene, 3)
    wait_until(lambda: "too many" in server.log, timeout=60)
    finish(scene, ids)


def test_behind_pgbouncer_the_pool_keeps_its_size(scene, server, request):
    skip_or_fail(request, pgbouncer.missing())
    server.execute("ALTER ROLE shop CONNECTION LIMIT 5")
    ids = start_waiting(scene, 60)
    with pgbouncer.pgbouncer(server, "transaction", size=4) as port:
        start(scene, f"postgresql+psycopg2://shop@127.0.0.1:{port}/shop")
        wait_until(lambda: queried(scene) == 60, timeout=60)
        finish(scene, ids)


def test_a_default_pool_serves_as_many_tasks_as_prefork_would(scene, server):
    ids = scene.send_each("query_and_wait", [(number, 3) for number in range(30)])
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": server.url()}
    scene.start("worker", environ=environ, arguments=["-c", "20"], **BEGIN_GREEN)
    wait_until(lambda: queried(scene) == 20, timeout=60)
    finish(scene, ids)
