"""A worker that is connected to its broker, but cannot take messages from it, is not ready. See also test_sqs."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from redis import Redis

from greenworker.settings.urls import database_path
from tests.support.monitoring.readiness import Readiness
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import amqp_channel
from tests.support.worker import Worker


def test_rabbitmq_refuses_one_of_the_queues(open_scene):
    scene = open_scene("rabbitmq", worker={"queues": "celery, mail"})
    readiness = Readiness(scene.folder)
    with amqp_channel(scene.url) as channel:
        channel.queue_declare("mail", durable=True, auto_delete=False)
        tag = channel.basic_consume("mail", exclusive=True)
        with scene.worker(http=readiness.section):
            readiness.wait_for("it cannot consume queue mail")
            channel.basic_cancel(tag)
            readiness.wait_for("200 ok")


@pytest.mark.full
def test_redis_refuses_commands_or_has_another_type_under_the_key(open_scene):
    scene = open_scene("redis", broker={"lease_timeout": "20s"})
    readiness = Readiness(scene.folder)
    with Redis.from_url(scene.url) as redis, scene.worker(http=readiness.section):
        redis.set("celery", "no list")
        readiness.wait_for("is not a list")
        redis.delete("celery")
        readiness.wait_for("200 ok")
        redis.config_set("min-replicas-to-write", 1)
        try:
            readiness.wait_for("Redis refuses its commands")
        finally:
            redis.config_set("min-replicas-to-write", 0)
        readiness.wait_for("200 ok")


@pytest.mark.full
def test_embedded_broker_is_locked(open_scene):
    scene = open_scene("sqlite", broker={"lease_timeout": "4s"})
    readiness = Readiness(scene.folder)
    database = sqlite3.connect(database_path(scene.url), timeout=10.0)
    with closing(database), scene.worker(http=readiness.section):
        readiness.wait_for("200 ok")
        database.execute("BEGIN IMMEDIATE")
        readiness.wait_for("503")
        database.rollback()
        readiness.wait_for("200 ok")


@pytest.mark.full
def test_broker_accepts_each_connection_and_fails_each_poll(tmp_path):
    readiness = Readiness(tmp_path)
    ini = {"http": readiness.section, "broker": {"reconnect_delay": "100ms"}}
    files = {"project.py": load_program("readiness/failing_polls")}

    def has_failed_often() -> bool:
        assert readiness.ask().startswith("503")
        return worker.output.count("Connection to the broker lost") >= 15

    with Worker(tmp_path, app="project", ini=ini, files=files) as worker:
        readiness.wait_for("200 ok")
        (tmp_path / "broken").touch()
        readiness.wait_for("503")
        wait_until(has_failed_often, 60.0)
        (tmp_path / "broken").unlink()
        readiness.wait_for("200 ok")
