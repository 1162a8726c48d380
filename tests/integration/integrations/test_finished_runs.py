"""However a run ends, it leaves no transaction, no locked connection and none of its objects behind."""

from __future__ import annotations

import pytest

from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.postgres import Postgres, missing

pytestmark = [pytest.mark.full, pytest.mark.every_environment]

OUTCOMES = {
    **{outcome: {} for outcome in ("success", "failure", "retry", "reject", "ignore", "exit", "terminate")},
    "soft limit": {"soft_time_limit": 2},
    "caught soft limit": {"soft_time_limit": 2},
    "hard limit": {"time_limit": 2},
}
OPERATIONS = [
    *("in_stream", "between_rows", "streaming_in_block", "in_notifies", "between_notifies", "in_server_cursor"),
    *("before_copy_out", "in_copy_out", "between_copied_rows", "in_copy_in", "between_written_rows"),
    *("in_fast_stream", "in_fast_copy_out", "in_executemany", "in_pipeline", "beside_pipeline"),
]
OPEN_TRANSACTIONS = "SELECT query FROM pg_stat_activity WHERE usename = 'shop' AND state != 'idle'"


@pytest.fixture
def server(request):
    skip_or_fail(request, missing())
    with Postgres(60) as server:
        server.execute("SET ROLE shop; CREATE TABLE notes (number int)")
        yield server


@pytest.fixture
def scene(open_scene):
    scene = open_scene("redis", results="redis", app="outcomes")
    (scene.folder / "outcomes.py").write_text(load_program("shared_connection/outcomes"))
    return scene


@pytest.mark.parametrize(
    ("kind", "flags"), [("celery", ""), ("app", ""), ("celery", "-P eventlet --task-enforce-time-limits")]
)
def test_a_run_is_freed_after_every_outcome(scene, server, kind, flags):
    scene.start("worker", arguments=flags.split(), environ={"KIND": kind, "DATABASE": server.url()}, **BEGIN_GREEN)
    for outcome, options in OUTCOMES.items():
        for driver in "psycopg", "psycopg2", "session":
            result = scene.call("leave_open", driver, outcome, **options)
            wait_until((scene.folder / result.id).exists, 30.0)
            if outcome == "terminate":
                scene.client.control.revoke(result.id, terminate=True)
            wait_until(lambda: not server.execute(OPEN_TRANSACTIONS), 15.0, f"a rollback of {driver} after {outcome}")
        wait_until(lambda: scene.run("survivors") == [0, 0], 15.0, f"the runs to be freed after {outcome}")


@pytest.mark.parametrize("operation", OPERATIONS)
def test_psycopg_serves_the_next_task_after_a_hard_limit(scene, server, operation):
    (worker,) = scene.start("worker", environ={"KIND": "celery", "DATABASE": server.url()}, **BEGIN_GREEN)
    error = scene.call("operate", operation, time_limit=1).get(timeout=30, propagate=False)
    assert type(error).__name__ == "TimeLimitExceeded"
    assert scene.call("count").get(timeout=30) == 0, operation
    assert "cannot be rolled back" not in worker.output


@pytest.mark.parametrize("size", ["large", "endless", "autocommitted"])
@pytest.mark.parametrize("sections", [BEGIN_GREEN, {}], ids=["green", "child"])
def test_a_hard_limit_stops_executemany_like_any_query(scene, server, size, sections):
    (worker,) = scene.start("worker", environ={"KIND": "celery", "DATABASE": server.url()}, **sections)
    error = scene.call("operate", f"in_{size}_executemany", time_limit=1).get(timeout=30, propagate=False)
    assert type(error).__name__ == "TimeLimitExceeded"
    rows = scene.call("count").get(timeout=30)
    may_commit = size == "autocommitted" and sections is not BEGIN_GREEN  # as in prefork, by where the signal lands
    assert rows == 0 or may_commit
    if sections is BEGIN_GREEN:  # in a child, psycopg may warn if the signal interrupts it, and the child is replaced
        assert "error ignored" not in worker.output
    speed.at_most(worker.output.count("its slot is replaced"), 0, "runs that were slow to stop")
