"""A Celery project's result backend: hundreds of tasks share a few connections, and survive an outage."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from celery import Celery
from kombu import Connection, Queue

from greenworker.execution.inflight import RETRY_SENT
from tests.conftest import skip_or_fail
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers import postgres, redis_server
from tests.support.servers.postgres import Postgres
from tests.support.servers.redis_server import RedisServer, client
from tests.support.worker import Ini, Worker, environment

CONNECTIONS = 10  # the default of [results] connections
QUEUE = "shop"
GREEN = {"task": {"thread_safe": "yes"}, "worker": {"concurrency": 1_000}}
PROJECT = load_program("celery_project_results/project")

places = pytest.mark.parametrize("ini", [GREEN, pytest.param({}, marks=pytest.mark.full)], ids=["green", "default"])


def worker(folder: Path, broker: str, backend: str, ini: Ini = GREEN) -> Worker:
    """Return an unstarted worker for PROJECT."""
    environ = {"BROKER": broker, "BACKEND": backend}
    return Worker(folder, app="shop", ini=ini, files={"shop.py": PROJECT}, environ=environ)


def send(broker: str, task: str, count: int) -> list[str]:
    """Send ``task`` with the arguments 0, 1, ..., and return the ids."""
    with Celery(broker=broker) as sender, sender.producer_pool.acquire() as producer:
        return [sender.send_task(task, (n,), queue=QUEUE, producer=producer).id for n in range(count)]


def count_retries(broker: str) -> int:
    """Return the number of messages in the queue ``retries``, which no worker consumes."""
    with Connection(broker) as connection:
        return Queue("retries", channel=connection.default_channel).queue_declare().message_count


@pytest.mark.full
def test_tasks_waiting_for_results_share_few_redis_connections(
    tmp_path: Path, rabbitmq_url: str, request: pytest.FixtureRequest
) -> None:
    skip_or_fail(request, redis_server.missing())
    with RedisServer(tmp_path / "redis") as redis, worker(tmp_path, rabbitmq_url, redis.url()):
        looker = client(redis.url())
        ids = send(rabbitmq_url, "shop.ask", 300)
        keys = [f"celery-task-meta-{task_id}" for task_id in ids]
        wait_until(lambda: all(looker.mget(keys)), 30.0, "the results of all tasks")
        assert [json.loads(document)["result"] for document in looker.mget(keys)] == list(range(1, 301))
        # A few more connections check that Redis is up, track crashed tasks, or belong to this test.
        assert looker.info("stats")["total_connections_received"] < CONNECTIONS + 15


@places
def test_results_are_stored_after_redis_outage_without_rerunning_tasks(
    tmp_path: Path, rabbitmq_url: str, request: pytest.FixtureRequest, ini: Ini
) -> None:
    skip_or_fail(request, redis_server.missing())
    redis, notes = RedisServer(tmp_path / "redis"), tmp_path / "notes"
    with worker(tmp_path, rabbitmq_url, redis.url(), ini) as shop:
        shop.wait_for_line("Results cannot be stored in redis://.*Connection refused")
        ids = send(rabbitmq_url, "shop.note", 200)
        held = 200 if ini is GREEN else 2  # a message is not acked before its result is stored, and children get few
        wait_until(lambda: notes.exists() and len(notes.read_text().split()) >= held, what=f"{held} tasks to run")
        with redis:
            looker = client(redis.url())
            wait_until(lambda: all(looker.mget([f"celery-task-meta-{task_id}" for task_id in ids])), what="results")
            shop.wait_for_line("Storing results in redis://.* works again")
            assert shop.stop() == 0
        assert len(notes.read_text().split()) == 200
        assert shop.output.count("Results cannot be stored") == 1
        assert "Traceback" not in shop.output


@pytest.mark.full
@places
def test_hundreds_of_tasks_share_a_few_connections_to_a_database(
    tmp_path: Path, rabbitmq_url: str, request: pytest.FixtureRequest, ini: Ini
) -> None:
    skip_or_fail(request, postgres.missing())
    with Postgres(CONNECTIONS + 1) as server, worker(tmp_path, rabbitmq_url, f"db+{server.url()}", ini) as shop:
        ids = send(rabbitmq_url, "shop.note", 200)
        wait_until(lambda: server.execute("SELECT to_regclass('celery_taskmeta')") != [(None,)], what="the tables")
        stored = "SELECT count(*) FROM celery_taskmeta WHERE status = 'SUCCESS'"
        wait_until(lambda: server.execute(stored) == [(len(ids),)], 30.0, "the results of all tasks")
        assert "too many" not in server.log
        assert "Results cannot be stored" not in shop.output


@pytest.mark.full
@places
def test_django_celery_results_stores_a_chord_larger_than_the_connection_limit(
    tmp_path: Path, redis_url: str, request: pytest.FixtureRequest, ini: Ini
) -> None:
    skip_or_fail(request, postgres.missing())
    (tmp_path / "shop.py").write_text(load_program("celery_project_results/django_project"))
    with Postgres(25) as server:  # the worker's pool of 20, and the client
        environ = {"BROKER": redis_url, "DATABASE_PORT": str(server.port)}

        def run(action: str) -> str:
            command, env = [sys.executable, "shop.py", action], environment(tmp_path, environ)
            return subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=55.0)

        run("migrate")
        with Worker(tmp_path, app="shop", ini=ini, environ=environ) as shop:
            assert run("call").splitlines() == [str(2 * sum(range(200))), "KeyError('no such order')"]
            assert shop.stop() == 0
        stored = "SELECT task_name, status, count(task_args) FROM django_celery_results_taskresult"
        assert server.execute(f"{stored} GROUP BY 1, 2 ORDER BY 1, 2") == [
            ("shop.double", "SUCCESS", 200),
            ("shop.fail", "FAILURE", 1),
            ("shop.total", "REVOKED", 10),
            ("shop.total", "SUCCESS", 2),
        ]
        assert "too many" not in server.log


@pytest.mark.full
@pytest.mark.parametrize("ini", [GREEN, {}], ids=["green", "default"])
def test_a_retry_does_not_wait_for_the_result_backend(
    tmp_path: Path, rabbitmq_url: str, request: pytest.FixtureRequest, ini: Ini
) -> None:
    """With an early ack, the worker would otherwise hold its only copy throughout the outage."""
    skip_or_fail(request, redis_server.missing())
    redis, notes = RedisServer(tmp_path / "redis"), tmp_path / "notes"
    with worker(tmp_path, rabbitmq_url, redis.url(), ini):
        [task_id] = send(rabbitmq_url, "shop.note_retries", 1)
        wait_until(lambda: notes.exists() and notes.read_text().split() == ["0", "1"], what="the retry")
        with redis:
            looker, key = client(redis.url()), f"celery-task-meta-{task_id}"
            wait_until(lambda: json.loads(looker.get(key) or "{}").get("status") == "SUCCESS", what="the result")


@pytest.mark.full
@pytest.mark.parametrize("ini", [GREEN, {}], ids=["green", "default"])
def test_a_retry_survives_a_kill_while_the_result_backend_hangs(
    tmp_path: Path, rabbitmq_url: str, request: pytest.FixtureRequest, ini: Ini
) -> None:
    skip_or_fail(request, redis_server.missing())
    (tmp_path / "finish").touch()
    with RedisServer(tmp_path / "redis") as redis, worker(tmp_path, rabbitmq_url, redis.url(), ini) as shop:
        redis.send(signal.SIGSTOP)
        send(rabbitmq_url, "shop.linger_after_retry", 1)
        wait_until(lambda: count_retries(rabbitmq_url), what="the retry")
        assert "Results cannot be stored" not in shop.output  # the call has not timed out yet
        shop.kill()
        redis.send(signal.SIGCONT)
    assert count_retries(rabbitmq_url) == 1


@places
def test_a_retry_is_sent_once_and_does_not_wait_for_a_run_that_goes_on(
    tmp_path: Path, rabbitmq_url: str, redis_url: str, ini: Ini
) -> None:
    with worker(tmp_path, rabbitmq_url, redis_url, ini) as shop:
        [task_id] = send(rabbitmq_url, "shop.linger_after_retry", 1)
        wait_until(lambda: count_retries(rabbitmq_url), what="the retry")
        (tmp_path / "finish").touch()
        assert shop.stop() == 0
    assert json.loads(client(redis_url).get(f"celery-task-meta-{task_id}"))["status"] == "RETRY"
    assert count_retries(rabbitmq_url) == 1


@pytest.mark.full
@pytest.mark.parametrize("ini", [GREEN, {}], ids=["green", "default"])
@pytest.mark.parametrize(
    ("signum", "how"),
    [(signal.SIGQUIT, "retry"), *((signal.SIGKILL, how) for how in ("retry", "go on", "replace", "own on_replace"))],
)
def test_a_task_that_has_sent_its_retry_does_not_fail_with_its_worker(
    tmp_path: Path, rabbitmq_url: str, redis_url: str, ini: Ini, *, signum: signal.Signals, how: str
) -> None:
    """A failure would call its errbacks and end its chord, although the retry may succeed."""

    def is_recorded() -> bool:
        blocks = (each.read_bytes() for each in tmp_path.glob("state/**/*.inflight"))
        return any(RETRY_SENT in each[::64] for each in blocks)  # a block begins with its state

    with worker(tmp_path, rabbitmq_url, redis_url, ini) as shop, Celery(broker=rabbitmq_url) as sender:
        task_id = sender.send_task("shop.linger_after_retry", (0, how), queue=QUEUE).id
        wait_until(lambda: count_retries(rabbitmq_url) and is_recorded(), what="the retry")
        shop.stop(signum)
        assert "lost because" not in shop.output
    if signum == signal.SIGKILL:
        with worker(tmp_path, rabbitmq_url, redis_url, ini) as successor:
            successor.wait_for_line("had sent its retry or replacement before its process died")
            assert successor.stop() == 0
    assert client(redis_url).get(f"celery-task-meta-{task_id}") is None
    assert count_retries(rabbitmq_url) == 1


@pytest.mark.full
@pytest.mark.parametrize("ini", [GREEN, {}], ids=["green", "default"])
def test_a_run_that_goes_on_does_not_overwrite_the_final_state_of_its_retry(
    tmp_path: Path, rabbitmq_url: str, redis_url: str, ini: Ini
) -> None:
    with worker(tmp_path, rabbitmq_url, redis_url, ini) as shop, Celery(backend=redis_url) as other:
        [task_id] = send(rabbitmq_url, "shop.linger_after_retry", 1)
        wait_until(lambda: count_retries(rabbitmq_url), what="the retry")
        other.backend.mark_as_failure(task_id, ValueError("as another worker would"))
        (tmp_path / "finish").touch()
        assert shop.stop() == 0
        assert other.backend.get_state(task_id) == "FAILURE"
