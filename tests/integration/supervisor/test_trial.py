"""The test task of ``service install``, on every broker and without systemd. tests/systemd has the whole command."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
import redis

from greenworker.settings.urls import database_path
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS
from tests.support.worker import READY, Worker, environment

pytestmark = pytest.mark.full

KEY = "k" * 32
ACCEPTED = "A test task from the project has arrived, and the service has accepted it"


class Service:
    """A worker as systemd would start it. Only it has the settings in ``ini``. The project knows what is ``given``."""

    def __init__(self, scene, kind, *, ini=None, arguments=(), **given):
        self.scene = scene
        self.given = {"broker": scene.url, **given}
        self.environ = {**scene.journal.environ, "KIND": kind}
        ini = {"worker": {"app": "project", "directory": scene.folder}, **(ini or {})}
        self.worker = Worker(
            scene.folder,
            ini=ini,
            files={"project.py": load_program("trial/project")},
            arguments=arguments,
            environ={**self.environ, "PROJECT": json.dumps(self.given), "INVOCATION_ID": "ours"},
        )

    def trial(self, invocation="ours", **changes):
        """Return the level of the only finding, and its text with the fix."""
        doctor = [sys.executable, "-m", "greenworker", "doctor", "--json", "-C", "worker.ini", "-t", "5"]
        done = subprocess.run(
            [*doctor, "--trial-for", invocation],
            cwd=self.scene.folder,
            env=environment(self.scene.folder, {**self.environ, "PROJECT": json.dumps(self.given | changes)}),
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        assert done.stdout, done.stderr
        (finding,) = [each for each in json.loads(done.stdout)["findings"] if each["check"] == "test task"]
        return finding["level"], f"{finding['text']} {finding['fix']}".strip()


@pytest.fixture
def traces(request):
    """A function that returns what test tasks have left on a scene's broker, including dead letters and results."""

    def find(scene):
        if scene.url.startswith("redis"):
            with redis.Redis.from_url(scene.url) as client:
                names = [key.decode() for key in client.scan_iter()]
                bindings = [client.smembers(name) for name in names if client.type(name) == b"set"]
            names.append(str(bindings))
        elif scene.url.startswith("amqp"):
            rabbitmq = request.getfixturevalue("rabbitmq")
            vhost = scene.url.rpartition("/")[2]
            names = [rabbitmq.ctl(command, "-p", vhost, "name") for command in ("list_queues", "list_exchanges")]
            names = "".join(names).split()
        elif scene.url.startswith("sqlite"):
            with closing(sqlite3.connect(database_path(scene.url))) as connection:
                names = list(connection.iterdump())
        else:
            from tests.support.servers.postgres import query

            tables = "queues", "exchanges", "bindings", "messages"
            names = [str(row) for table in tables for row in query(scene.url, f"SELECT * FROM {table}")]
        return [name for name in names if any(word in name for word in ("greenworker.install", ".dead", "task-meta"))]

    return find


@pytest.mark.every_environment
@pytest.mark.parametrize("kind", ["celery", "own", "django"])
@pytest.mark.parametrize("broker", BROKERS)
def test_the_task_arrives_and_leaves_nothing(open_scene, traces, broker, kind):
    scene = open_scene(broker)
    service = Service(scene, kind, arguments=["--processes", "2", "-c", "2"])
    with service.worker as worker:
        worker.wait_for_line(READY, count=2)
        assert service.trial() == ("ok", ACCEPTED)
        assert traces(scene) == []


@pytest.mark.parametrize("broker", BROKERS)
def test_a_backlog_does_not_hold_it_up(open_scene, broker):
    scene = open_scene(broker)
    service = Service(scene, "own", arguments=["-c", "1", "--prefetch-multiplier", "1"])
    service.worker.start()
    try:
        scene.send("hold", count=20)
        wait_until(lambda: scene.ids("start"), 30.0)
        assert service.trial() == ("ok", ACCEPTED)
        assert scene.waiting() > 0
    finally:
        service.worker.kill()


@pytest.mark.parametrize("kind", ["celery", "own"])
def test_a_key_prefix_that_only_the_service_has_is_named(open_scene, traces, kind):
    scene = open_scene("redis")
    service = Service(scene, kind, ini={"broker": {"global_keyprefix": "shop:"}})
    with service.worker:
        level, text = service.trial()
        assert level == "problem"
        assert "did not arrive. The project's global_keyprefix is '', and the service's is 'shop:'" in text
        assert traces(scene) == []


@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_a_task_needs_the_services_signature_and_serializer(open_scene, traces, broker):
    scene = open_scene(broker)
    service = Service(scene, "celery", ini={"security": {"keys": KEY}}, key=KEY)
    with service.worker as worker:
        assert service.trial() == ("ok", ACCEPTED)
        level, text = service.trial(key="x" * 32)
        assert level == "problem"
        assert "refuses it (the signature matches none of [security] keys" in text
        assert "let the project sign its tasks" in text
        assert traces(scene) == []
        assert "ERROR" not in worker.output


def test_a_strict_celery_project_beside_its_old_worker(open_scene, traces):
    """Its routes and receivers get no hold of the task, and the old worker does not hear of it."""
    scene = open_scene("redis")
    conf = {
        "task_create_missing_queues": False,
        "task_default_priority": 5,
        "task_routes": {"*": {"queue": "celery", "exchange": "other", "exchange_type": "topic", "routing_key": "all"}},
    }
    service = Service(scene, "celery", conf=conf, results=scene.url)
    with scene.celery_worker() as old, service.worker:
        assert service.trial() == ("ok", ACCEPTED)
        assert traces(scene) == []
        assert "accumulate" not in old.output
        assert "ERROR" not in old.output

        level, text = service.trial(conf=conf | {"task_serializer": "pickle"})
        assert level == "problem"
        assert "use a serializer that the service accepts" in text
        level, text = service.trial(conf=conf | {"task_always_eager": True})
        assert level == "problem"
        assert "turn off task_always_eager" in text
        level, text = service.trial(error="there is no tenant")
        assert level == "unknown"
        assert "the project could not send it: there is no tenant" in text


@pytest.mark.parametrize("kind", ["celery", "own"])
def test_a_user_who_may_not_create_the_queue_is_no_failure(open_scene, rabbitmq, kind):
    scene = open_scene("rabbitmq")
    rabbitmq.set_password("restricted", "secret")
    rabbitmq.allow("restricted", scene.url.rpartition("/")[2], r"^(?!greenworker\.install\.).*")
    service = Service(scene, kind, broker=scene.url.replace("guest:guest", "restricted:secret"))
    with service.worker:
        level, text = service.trial()
    assert level == "unknown"
    assert "could not send it" in text
    assert "greenworker.install." in text


def test_without_an_answer_from_its_own_workers_the_services_settings_decide(open_scene):
    scene = open_scene("redis")
    service = Service(scene, "celery", ini={"security": {"keys": KEY}, "broker": {"global_keyprefix": "shop:"}})
    service.given["conf"] = {"broker_transport_options": {"global_keyprefix": "shop:"}}
    with service.worker:
        level, text = service.trial("another", key=KEY)
        assert level == "ok"
        assert "No worker has answered" in text
        level, text = service.trial("another")
        assert level == "problem"
        assert "not signed" in text
