"""With as many free connections as prefork needs, no task of SQLAlchemy is lost between children and green threads."""

from __future__ import annotations

import pytest

from tests.conftest import skip_or_fail
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing

pytestmark = pytest.mark.full

MIXED = {"task tests.green_query": {"isolation": "green"}}


@pytest.fixture
def server(request):
    skip_or_fail(request, missing())
    with Postgres(100) as server:
        yield server


@pytest.fixture
def scene(open_scene):
    scene = open_scene("redis", results="redis", app="shop:app")
    (scene.folder / "shop.py").write_text(load_program("libraries/default_engine"))
    return scene


def start(scene, server, *, free, cores=2, pool="QueuePool", names=("one",), flags="", sections=None):
    server.execute(f"ALTER ROLE shop CONNECTION LIMIT {free}")
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "DATABASE": server.url()}
    environ |= {"CORES": str(cores), "POOL": pool}
    return scene.start(*names, environ=environ, arguments=flags.split(), **(sections or {}))


def run_backlog(scene, task, count):
    """Return the ids of the processes that have run it."""
    outcomes = [scene.outcome(each) for each in scene.send(task, 0.3, count=count)]
    errors = [each for each in outcomes if isinstance(each, Exception)]
    assert not errors, f"{len(errors)} of {count} are lost"
    return set(outcomes)


def start_mixed(scene, server, *, free, cores=2, flags="", **setup):
    """Start workers whose children, and then their green threads, have taken all the connections that they can use."""
    flags = flags or f"-c 1000 --children {cores}"
    workers = start(scene, server, free=free, cores=cores, flags=flags, sections=MIXED, **setup)
    pids, count = {worker.pid for worker in workers}, min(free, 8)
    assert run_backlog(scene, "query", 5 * count).isdisjoint(pids)
    assert run_backlog(scene, "green_query", 15 * count) <= pids
    return workers


@pytest.mark.parametrize(
    "setup",
    [
        {"free": 2},
        {"free": 2, "flags": "-c 2"},
        {"free": 8, "cores": 8},
        {"free": 9, "cores": 8, "pool": "NullPool"},
        {"free": 4, "names": ("one", "two")},
        {"free": 5, "names": ("one", "two"), "pool": "NullPool"},
    ],
    ids=["two-cores", "fixed", "eight-cores", "no-pool", "two-workers", "two-workers-no-pool"],
)
def test_no_task_is_lost_when_children_and_green_tasks_take_turns(scene, server, setup):
    start_mixed(scene, server, **setup)
    run_backlog(scene, "query", 5 * setup["free"])


def test_a_child_gets_a_connection_from_idle_and_from_busy_green_tasks(scene, server):
    (worker,) = start_mixed(scene, server, free=2)
    assert scene.run("rare_query", 0) != worker.pid
    backlog = scene.send("green_query", 1, count=40)
    scene.outcome(backlog[5])
    assert scene.run("rare_query", 0) != worker.pid
    assert not scene.client.AsyncResult(backlog[-3]).ready()
    (scene.folder / "hurry").touch()
    assert all(isinstance(scene.outcome(each), int) for each in backlog)


@pytest.mark.parametrize("flags", ["", "--isolation green -c 1000"], ids=["child", "green"])
def test_tasks_fail_soon_if_no_connection_can_become_free(scene, server, flags):
    start(scene, server, free=0, flags=flags)
    backlog = scene.send("rare_query", 0, count=30)
    assert all("too many connections" in str(scene.outcome(each)) for each in reversed(backlog))
    server.execute("ALTER ROLE shop CONNECTION LIMIT 1")
    assert "too many connections" in str(scene.outcome(scene.call("nested_query").id))


@pytest.mark.parametrize("flags", ["", "--thread-safe -c 1000"], ids=["child", "green"])
def test_an_async_engine_loses_no_task_beside_a_pooled_one(scene, server, flags):
    start(scene, server, free=4, flags=flags)
    backlog = [scene.call(task, 0.3).id for _ in range(50) for task in ("query", "async_query")]
    assert [outcome for outcome in map(scene.outcome, backlog) if not isinstance(outcome, int)] == []


def test_a_child_does_not_wait_for_the_long_run_of_another_child(scene, server):
    start(scene, server, free=1)
    long_run = scene.call("query", 600)
    wait_until(lambda: server.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
    assert "too many connections" in str(scene.outcome(scene.call("rare_query", 0).id))
    assert not long_run.ready()
    server.execute("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")


@pytest.mark.parametrize("free", [50, 2])
def test_a_running_task_keeps_the_connection_of_its_child(scene, server, free):
    start_mixed(scene, server, free=free, flags="-c 4" if free > 2 else "")
    result = scene.call("keep_state")
    wait_until(lambda: server.execute("SELECT 1 FROM pg_stat_activity WHERE application_name = 'kept'"))
    run_backlog(scene, "green_query", 25)
    (scene.folder / "go on").touch()
    assert scene.outcome(result.id) == "kept"
