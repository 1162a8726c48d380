"""RabbitMQ's policies lose no delayed task that a Celery worker would have held."""

from __future__ import annotations

import time

import pytest

from tests.support.polling import wait_until
from tests.support.projects.sites import celery_site_worker, site_worker
from tests.support.scene import OpenScene, Scene
from tests.support.servers.rabbitmq import RabbitMQ

pytestmark = pytest.mark.full

EXPIRES = 15  # seconds
DELAY = 55  # the tasks spend 32 s in one delay queue, and reach the next ones only after that
COUNT = 1_200  # more than a worker holds in its memory


def set_policy(rabbitmq: RabbitMQ, scene: Scene, keys: str) -> None:
    vhost = scene.url.rpartition("/")[2]
    rabbitmq.evaluate(f'ok = rabbit_policy:set(<<"{vhost}">>, <<"p">>, <<".*">>, [{keys}], 0, <<"queues">>, <<"t">>).')


@pytest.mark.parametrize("make", [site_worker, celery_site_worker])
def test_delayed_tasks_outlast_a_policy_with_expires(make, rabbitmq: RabbitMQ, open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    set_policy(rabbitmq, scene, f'{{<<"expires">>, {EXPIRES * 1_000}}}')
    with make(scene):
        due_at = time.time() + DELAY
        ids = [scene.celery.send_task("sites.mark", countdown=DELAY).id for _ in range(COUNT)]
        wait_until(lambda: scene.ids("ran"), DELAY + 30.0, "the first task")
        assert time.time() >= due_at
        wait_until(lambda: len(scene.ids("ran")) >= COUNT, 45.0, "all tasks", lambda: len(scene.ids("ran")))
    assert sorted(scene.ids("ran")) == sorted(ids)


@pytest.mark.parametrize("make", [site_worker, celery_site_worker])
def test_delayed_tasks_outlast_a_policy_that_routes_dead_letters(
    make, rabbitmq: RabbitMQ, open_scene: OpenScene
) -> None:
    scene = open_scene("rabbitmq")
    set_policy(rabbitmq, scene, '{<<"dead-letter-exchange">>, <<"dlx">>}, {<<"dead-letter-routing-key">>, <<"dead">>}')
    with make(scene) as worker:
        ids = [scene.celery.send_task("sites.mark", countdown=15).id for _ in range(COUNT)]
        wait_until(lambda: len(scene.ids("ran")) >= COUNT, 90.0, "all tasks", lambda: len(scene.ids("ran")))
    assert sorted(scene.ids("ran")) == sorted(ids)
    assert make is celery_site_worker or "a policy sets dead-letter-routing-key" in worker.output
