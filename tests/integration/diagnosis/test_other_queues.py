"""The commands say which queues they have looked at, and point to others that have tasks."""

import pytest

from tests.support.broker.redis_scenes import Keys
from tests.support.monitoring.diagnosis import Shop
from tests.support.scene import BROKERS

pytestmark = pytest.mark.full


@pytest.mark.parametrize("broker", BROKERS)
def test_a_queue_that_only_its_sender_names(open_scene, broker):
    shop = Shop(open_scene(broker), "celery")
    task_id = shop.send("add", queue="typo", priority=5)
    for queue in "celery.dead", "celery.side.1f":
        shop.send("add", queue=queue)
    if broker == "redis":
        Keys(shop.scene.url).redis.rpush("visitors", "no task")
        Keys(shop.scene.url).redis.rpush(b"numbers\xff", "7")
    for command in ["task", task_id], ["doctor"], ["queues"]:
        done = shop.run(*command)
        text = " ".join((done.stdout + done.stderr).split())
        assert ("1 task(s) wait in typo, which" in text) == (broker != "rabbitmq"), text  # AMQP cannot list queues
        assert command == ["queues"] or "Looked at celery, mail; name other queues with -Q" in text, text
    done = shop.run("queues", "-Q", "typo")
    assert "typo" in done.stdout
    assert "task(s) wait in" not in done.stderr
