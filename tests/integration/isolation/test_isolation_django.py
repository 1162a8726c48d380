"""A Django project on PostgreSQL whose tasks run in child processes: its connections, Sentry and OpenTelemetry."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from tests.support.execution.isolation import pids
from tests.support.integrations.django_project import django_environ, server
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers.agent_sink import open_sink
from tests.support.servers.postgres import Postgres
from tests.support.worker import Worker

__all__ = ["server"]

full = pytest.mark.full
POOL = {"OPTIONS": {"pool": True}}  # of four connections
CHILDREN = 3


@pytest.fixture
def scene(open_scene: OpenScene) -> Scene:
    return open_scene("redis", results="redis")


def django_worker(
    scene: Scene, server: Postgres, pool: str, database: Mapping[str, Any], connections: int = 20, **more: str
) -> Worker:
    (scene.folder / "more_tasks.py").write_text(load_program("django_children/more_tasks"))
    environ = {**django_environ(server, scene.url, **database), "RESULT_URL": scene.results_url, **more}
    environ["PYTHONPATH"] += f":{scene.folder}"
    return scene.worker(
        app="mysite",
        arguments=["-P", pool, "--isolation", "process", "--include", "more_tasks"],
        environ=environ,
        worker={"children": CHILDREN, "concurrency": 20, "database_connections": connections},
    )


def open_connections(server: Postgres) -> int:
    return server.execute("SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'")[0][0]


@pytest.mark.environment("database")
@full
@pytest.mark.parametrize("pool", ["gevent", "threads"])
@pytest.mark.parametrize("database", [{"CONN_MAX_AGE": 600}, POOL, {"driver": "psycopg2"}], ids=str)
def test_children_use_the_orm(scene: Scene, server: Postgres, pool: str, database: dict[str, Any]) -> None:
    """Also after a transaction left open, or a time limit during a query. Idle children hold no connection."""
    server.execute("TRUNCATE shop_order")
    with django_worker(scene, server, pool, database) as worker:
        assert [scene.run("shop.tasks.forget_transaction", -1) for _ in range(2)] == [1, 1]
        if "driver" not in database:  # as in prefork, psycopg2 waits in C
            assert scene.run("shop.tasks.count_slowly", soft_time_limit=2) == 0
        ids = scene.send_each("shop.tasks.place_order", [(number, 0.05) for number in range(12)])
        assert [scene.outcome(each) for each in ids] == list(range(12))
        wait_until(lambda: open_connections(server) == 0, 20, "no connections", lambda: open_connections(server))
    assert server.execute("SELECT count(*) FROM shop_order") == [(12,)]
    assert "Traceback" not in worker.output


@pytest.mark.full
def test_a_child_keeps_a_working_connection_with_db_reuse_max(scene: Scene, server: Postgres) -> None:
    with django_worker(scene, server, "gevent", {}, DB_REUSE_MAX="100"):
        first = scene.run("tests.session")
        assert scene.run("tests.session") == first
        scene.run("shop.tasks.forget_transaction", -1)
        second = scene.run("tests.session")
        assert second != first
        server.execute(f"SELECT pg_terminate_backend({second}, 10000)")
        assert "terminat" in str(scene.outcome(*scene.send("tests.session")))  # as in prefork
        assert scene.run("tests.session") != second


def hold(scene: Scene, task: str, count: int, expected: int) -> list[str]:
    """Send tasks that stay in a transaction until the gate opens, and wait until ``expected`` of them are in it."""
    ids = scene.send(task, str(scene.folder / "gate"), count=count)
    scene.wait_notes(expected, *ids, timeout=60)
    return ids


@full
def test_children_count_towards_database_connections(scene: Scene, server: Postgres) -> None:
    with django_worker(scene, server, "gevent", {}, connections=CHILDREN + 1) as worker:
        ids = hold(scene, "hold_in_child", CHILDREN, CHILDREN) + hold(scene, "hold_in_worker", 2, 1)
        worker.wait_for_line("None of the 1 database connections was released")
        (scene.folder / "gate").touch()
        assert [scene.outcome(each) for each in ids] == [None] * len(ids)


@pytest.mark.full
def test_children_do_not_use_worker_connection_pool(scene: Scene, server: Postgres) -> None:
    with django_worker(scene, server, "gevent", POOL) as worker:
        ids = hold(scene, "hold_in_child", CHILDREN, CHILDREN) + hold(scene, "hold_in_worker", 4, 4)
        assert pids(scene, "holding").count(worker.pid) == 4
        assert "database connections was released" not in worker.output
        (scene.folder / "gate").touch()
        assert [scene.outcome(each) for each in ids] == [None] * len(ids)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "threads", "eventlet"])
@pytest.mark.parametrize("when", ["idle", "exit"])
def test_errors_and_spans_are_sent_once(scene: Scene, server: Postgres, pool: str, when: str) -> None:
    """A thread sends spans while the child is idle. Otherwise they are flushed when it exits."""
    delay = {"idle": "100", "exit": "600000"}[when]
    expected = {"errors": 4, "spans": 4}

    def sent() -> dict[str, int]:
        errors = sum(b'"type":"ValueError"' in each for each in sink.bodies("/envelope"))
        return {"errors": errors, "spans": b" ".join(sink.bodies("/spans")).count(b"run/tests.fail")}

    with open_sink() as sink:
        environ = {"SINK": f"127.0.0.1:{sink.server_port}", "OTEL_BSP_SCHEDULE_DELAY": delay, "no_proxy": "*"}
        with django_worker(scene, server, pool, {}, **environ) as worker:
            for each in scene.send_each("fail", [(number,) for number in range(4)]):
                assert "order" in str(scene.outcome(each))
            if when == "idle":
                wait_until(lambda: sent() == expected, 30, "all errors and spans", sent)
            assert worker.stop() == 0
        assert sent() == expected
