"""Tasks that share a Session, a Connection or an engine of SQLAlchemy lose no rows, and do not hang."""

from __future__ import annotations

import pytest

from tests.conftest import skip_or_fail
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing

pytestmark = [pytest.mark.full, pytest.mark.every_environment]


@pytest.fixture(scope="module")
def server(request):
    skip_or_fail(request, missing())
    with Postgres(100) as server:
        server.execute("SET ROLE shop; CREATE TABLE notes (number int)")
        yield server


@pytest.fixture
def scene(open_scene, server):
    scene = open_scene("redis", results="redis", app="turns")
    (scene.folder / "turns.py").write_text(load_program("shared_connection/turns"))
    server.execute("DELETE FROM notes")
    return scene


@pytest.fixture
def start(scene, server):
    def start(shared, flags="-c 4", driver="psycopg2", ini=BEGIN_GREEN, **environ):
        environ |= {"DATABASE": server.url(f"postgresql+{driver}"), "SHARED": shared}
        scene.start("worker", arguments=flags.split(), environ=environ, **ini)

    return start


def rows(server):
    return sorted(number for (number,) in server.execute("SELECT number FROM notes"))


@pytest.mark.parametrize(
    ("shared", "flags", "driver"),
    [
        ("connection", "-c 4", "psycopg2"),
        ("connection", "-c 1000", "psycopg"),
        ("connection", "-c 4 --isolation process", "psycopg2"),
        ("connection", "-c 4 -P gevent --thread-safe", "psycopg2"),
        ("session", "-c 4", "psycopg2"),
        ("session", "-c 4 -P eventlet --thread-safe", "psycopg"),
    ],
)
def test_every_committed_row_is_stored(scene, server, start, *, shared, flags, driver):
    start(shared, flags, driver, AT_IMPORT="yes" if "-P" in flags else "")
    check_every_way_to_write(scene, server)


def test_every_committed_row_is_stored_by_default(scene, server, start):
    start("session", ini={})
    check_every_way_to_write(scene, server)


def check_every_way_to_write(scene, server):
    ways = [way for way in ("to_thread", "asyncio", "commit", "thread", "block", "retry") for _ in range(3)]
    results = [scene.call("write", number, way) for number, way in enumerate(ways, 1)]
    results += [scene.call("write_async", number) for number in range(19, 22)]
    for result in results:
        result.get(timeout=30)
    assert rows(server) == list(range(1, 22))


@pytest.mark.parametrize("shared", ["session", "connection"])
def test_a_deadlock_fails_one_task_at_once_and_leaves_none_of_its_rows(scene, server, start, shared):
    start(shared)
    results = [scene.call("cross", index) for index in (0, 1)]
    outcomes = [result.get(timeout=30, propagate=False) for result in results]
    survivor = outcomes.index(None)
    assert "deadlock" in str(outcomes[1 - survivor])
    assert "isolation = process" in str(outcomes[1 - survivor])
    assert rows(server) == [survivor, survivor]


def test_a_task_that_catches_the_deadlock_commits_its_other_transaction(scene, server, start):
    start("session")
    for result in [scene.call("cross", index, True) for index in (0, 1)]:
        result.get(timeout=30)
    assert rows(server) in ([0, 0, 1], [0, 1, 1])
    assert "deadlock" in scene.workers[0].output


def test_a_waiter_gives_up_the_thread_that_the_owner_needs(scene, server, start):
    results = {number: scene.call("write", number, "one thread") for number in (1, 2, 3)}
    start("session")
    errors = {number: result.get(timeout=60, propagate=False) for number, result in results.items()}
    assert rows(server) == [number for number, error in errors.items() if error is None] != []
    assert all("isolation = process" in str(error) for error in errors.values() if error is not None)


@pytest.mark.parametrize("shared", ["session", "connection"])
def test_nothing_is_left_of_a_transaction_in_a_stopped_tasks_thread(scene, server, start, shared):
    start(shared)
    stopped = scene.call("import_in_thread")
    wait_until((scene.folder / "importing").exists, 30.0)
    scene.client.control.revoke(stopped.id, terminate=True)
    scene.run("write", 1)
    (scene.folder / "go").touch()
    wait_until((scene.folder / "thread-ended").exists, 30.0)
    assert rows(server) == [1]


def test_a_soft_limit_in_a_query_leaves_the_connection_usable(scene, server, start):
    start("connection", driver="psycopg")
    error = scene.call("slow_query", soft_time_limit=1).get(timeout=30, propagate=False)
    assert type(error).__name__ == "SoftTimeLimitExceeded"
    scene.run("write", 1)
    assert rows(server) == [1]


def test_cleaning_up_after_a_task_does_not_wait_for_another_task(scene, server, start):
    start("session", POSTRUN="commit close")
    long_import = scene.call("long_import")
    wait_until((scene.folder / "importing").exists, 30.0)
    assert [scene.run("unrelated") for _ in range(8)] == ["done"] * 8
    assert rows(server) == []
    (scene.folder / "go").touch()
    long_import.get(timeout=30)
    assert rows(server) == [1]


@pytest.mark.parametrize("shared", ["session", "connection"])
def test_a_rollback_before_the_turn_still_discards_what_the_last_task_has_left(scene, server, start, shared):
    start(shared)
    scene.call("long_import", False)
    wait_until((scene.folder / "importing").exists, 30.0)
    scene.run("start_afresh")
    assert rows(server) == [2]


def test_a_connection_in_autocommit_mode_is_free_between_statements(scene, server, start):
    start("autocommit")
    scene.call("long_import")
    wait_until((scene.folder / "importing").exists, 30.0)
    scene.run("write", 2)
    assert rows(server) == [1, 2]


@pytest.mark.parametrize("flags", ["-c 8", "-c 8 --isolation process"])
def test_disposing_of_the_engine_after_each_task_leaves_no_connections(scene, start, flags):
    start("session", flags, DISPOSE="yes")
    counts = [result.get(timeout=60) for result in [scene.call("count_connections") for _ in range(200)]]
    assert max(counts) <= 2 * 8  # the server still lists those that are closing
