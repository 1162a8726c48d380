"""The side queues of ``ordered`` keep their order by themselves, without any permit, and beat and Django use them."""

import random

import pytest

from greenworker.app.services import driver_for
from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.source import SourceOptions
from greenworker.green.backends import get_backend
from tests.support.integrations.django_site import Site
from tests.support.polling import wait_until
from tests.support.scheduling.ordered import ORDERING_BROKERS, Ordered
from tests.support.worker import run, write_ini

pytestmark = pytest.mark.full


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("broker", ORDERING_BROKERS)
def test_two_consumers_get_only_the_head_of_a_list(tmp_path, request, broker, seed):
    chance = random.Random(seed)
    got = []

    def connect():
        driver = driver_for(scene.client.settings)
        source = driver.source(got.append, get_backend("threads").make_waiter(), SourceOptions())
        request.addfinalizer(source.close)
        source.start([QueueSpec("celery")], 10)
        return source

    with Ordered(tmp_path, request, broker) as scene:
        sources = [connect(), connect()]
        customers = {scene.side(customer).name: customer for customer in "abc"}
        model = {queue: [] for queue in customers}  # the ids of its tasks
        lent = {}
        for _ in range(400):
            queue = chance.choice(list(model))
            action = chance.choices(["send", "fetch", "ack", "requeue", "retry", "close"], [4, 8, 4, 2, 2, 0.3])[0]
            if action == "send":
                model[queue].append(scene.step(customers[queue], 0))
            elif action == "fetch":
                expected = {name: ids[0] for name, ids in model.items() if ids and name not in lent}
                assert set(chance.choice(sources).fetch_heads(dict.fromkeys(model, "celery"))) == set(expected)
                assert {each.fetched_from: each.envelope.headers["id"] for each in got} == expected
                lent |= {each.fetched_from: each for each in got}
                got.clear()
            elif action == "close":
                sources.pop(0).close()
                sources.append(connect())
                lent = {name: each for name, each in lent.items() if not each.channel.closed}
            elif queue in lent:
                assert not sources[0].discard(QueueSpec(queue))
                settle(scene, lent.pop(queue), action)
                if action == "ack":
                    model[queue].pop(0)


def settle(scene, delivery, action):
    if action == "retry":
        retry = Outgoing(delivery.envelope, delivery.fetched_from, is_first=True)
        scene.sender.publisher.replace([Replacement(delivery, retry)])
    else:
        delivery.settle(Settlement(action))
    delivery.channel.flush()


def test_beat_sends_into_the_side_queue(tmp_path, request):
    with Ordered(tmp_path, request, "redis") as scene:
        entry = {"task": "tests.plain", "schedule": "every 1s", "args": '["beat", 0]'}
        scene.start("worker", beat={"enabled": "yes"}, **{"beat tick": entry})
        scene.wait_for("beat", 0)
        assert "did not know" not in scene.log()


def test_a_celery_project_is_refused(tmp_path):
    ini = write_ini(tmp_path / "limits.ini", {"limit tests.free.plain": {"ordered": "per argument account"}})
    app = "tests.support.task_modules.service_tasks:celery"
    done = run(tmp_path, "check-config", "--import", "-A", app, "-C", str(ini))
    assert done.returncode != 0
    assert "ordered: expected a task of greenworker's App or of Django" in done.stdout + done.stderr


DJANGO_CLIENT = """
import time
from shop.tasks import echo

try:
    echo.using(priority=100).enqueue()
except ValueError as exc:
    assert "expected no priority" in str(exc)
else:
    raise AssertionError("a priority was accepted")
result = echo.enqueue(1)
for _ in range(600):
    time.sleep(0.05)
    result.refresh()
    if result.is_finished:
        break
assert result.return_value == [[1], {}]
"""


def test_djangos_default_priority_is_none(tmp_path, request):
    site = Site(tmp_path)
    site.add_tasks()
    site.use("redis", request)
    limits = {"limit shop.tasks.echo": {"ordered": "per header tenant"}}
    site.environ["GREENWORKER_CONFIG"] = str(write_ini(tmp_path / "client.ini", limits))
    with site.worker(**limits) as worker:
        site.python("manage.py", "shell", "-c", DJANGO_CLIENT)
        assert "did not know" not in worker.output


def test_a_new_worker_finds_all_keys_at_once(tmp_path, request):
    with Ordered(tmp_path, request, "redis") as scene:
        keys = 3_300  # several pages of a sweep
        scene.sender.bulk(("tests.plain", (str(key), number), {}, {}) for number in range(2) for key in range(keys))
        wait_until(lambda: min(side.idle for side in scene.listed()) > 1, 10, "old marks")
        scene.start("worker", worker={"concurrency": 100}, log={"level": "WARNING"})
        wait_until(lambda: len(scene.journal.lines()) >= 4 * keys, 90, "all tasks", scene.log)
        begun = [line for line in scene.journal.lines() if line["event"] == "begin"]
        assert max(place for place, line in enumerate(begun) if line["number"] == 0) < 1.2 * keys
