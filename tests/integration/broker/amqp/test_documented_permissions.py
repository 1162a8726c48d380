"""The permissions in the reference are enough for a worker and its client."""

import re

import pytest

from tests.support.polling import wait_until
from tests.support.scene import QUEUE, Scene
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.worker import REPOSITORY

pytestmark = pytest.mark.full

USER = "documented"
TIMEOUT = 30.0


def documented_names() -> str:
    """Return a regular expression for the names in the reference's table."""
    page = (REPOSITORY / "docs" / "reference" / "brokers.md").read_text()
    table = re.search(r"^\|.*?\n\n", page.partition("## RabbitMQ")[2], re.MULTILINE | re.DOTALL)[0]
    cells = "".join(row.split("|")[2] for row in table.strip().splitlines())
    names = "|".join(re.findall(r"`(.+?)`", cells))
    return "^({})$".format(names.replace("QUEUE", QUEUE).replace(".", "[.]").replace("*", ".*"))


@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
def test_rabbitmq_refuses_nothing(
    tmp_path, rabbitmq: RabbitMQ, rabbitmq_url: str, redis_url: str, queue_type: str
) -> None:
    vhost = rabbitmq_url.rpartition("/")[2]
    rabbitmq.set_password(USER, USER)
    rabbitmq.allow(USER, vhost, documented_names())
    sections = {
        f"queue {QUEUE}": {"type": queue_type},
        "limit tests.work": {"max_running": 1},
        "beat tick": {"task": "tests.add", "schedule": "every 1s", "args": "[20, 22]"},
    }
    url = rabbitmq_url.replace("guest:guest", f"{USER}:{USER}")
    with Scene(tmp_path, url, results=redis_url, **sections) as scene, scene.worker(arguments=["-B", "-E"]) as worker:
        control = scene.client.control
        reply = {"reply": True, "limit": 1, "timeout": TIMEOUT}
        assert control.revoke("some-task", **reply)
        assert control.pause_task("tests.work", **reply)
        limited = scene.send("work", 0.01, count=30)
        assert isinstance(scene.outcome(scene.call("fail", "wrong").id), Exception)
        assert control.resume_task("tests.work", **reply)
        wait_until(lambda: set(scene.ids("end")) == set(limited), TIMEOUT)
        scene.send("unknown")
        scene.fill("add", 1, 2, countdown=86_400)
        wait_until(scene.parked, TIMEOUT)
        worker.wait_for_line(r"tests\.add.*succeeded", TIMEOUT)
        assert worker.stop() == 0
        scene.wait_dead_letters(1)
    assert re.findall(rf"access to (.*) in vhost '{vhost}' refused", rabbitmq.log()) == []
    assert "ACCESS_REFUSED" not in worker.output
