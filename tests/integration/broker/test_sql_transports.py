"""kombu's transports that keep messages in an SQL database."""

from importlib.resources import files

import psycopg
import pytest
from celery import Celery

from tests.conftest import skip_or_fail
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers import postgres
from tests.support.worker import Worker, run

TIMEOUT = 60.0


@pytest.mark.full
def test_worker_on_pgmq_runs_tasks_and_sends_events(tmp_path, redis_url, request, monkeypatch):
    skip_or_fail(request, postgres.missing())
    with postgres.Postgres(100) as server:
        with psycopg.connect(server.url()) as connection:
            connection.execute((files("pgmq") / "sql" / "pgmq.sql").read_text())
            connection.execute("SELECT pgmq.create('monitor'), pgmq.bind_topic('kombu.topic.celeryev.#', 'monitor')")
        url = server.url("pgmq")
        monkeypatch.setenv("BROKER", url)
        monkeypatch.setenv("BACKEND", redis_url)
        options = {"init_extension": False}
        project = load_program("celery_versions/project") + f"\napp.conf.broker_transport_options = {options}\n"
        worker = Worker(tmp_path, app="proj", files={"proj.py": project})
        client = Celery(broker=url, backend=redis_url, broker_transport_options=options, set_as_current=False)
        with worker, client:
            assert client.send_task("proj.add", (1, 2)).get(TIMEOUT) == 3
            wait_until(lambda: server.execute("SELECT 1 FROM pgmq.q_monitor"), TIMEOUT)
            status = run(tmp_path, "status", "-A", "proj", timeout=TIMEOUT)
            assert status.returncode == 69
            assert "47 characters" in status.stderr
            assert worker.stop() == 0
        assert "Traceback" not in worker.output


@pytest.mark.full
@pytest.mark.filterwarnings("ignore:The ``noload`` loader strategy is deprecated")  # kombu uses it
def test_worker_on_sqlalchemy_warns_that_late_acks_do_not_hold(tmp_path, redis_url):
    url = f"sqla+sqlite:///{tmp_path}/queue.db"
    project = load_program("celery_versions/project")
    worker = Worker(tmp_path, app="proj", files={"proj.py": project}, environ={"BROKER": url, "BACKEND": redis_url})
    with worker, Celery(broker=url, backend=redis_url, set_as_current=False) as client:
        assert client.send_task("proj.add", (1, 2)).get(TIMEOUT) == 3
    assert worker.output.count("late acks do not hold") == 1
