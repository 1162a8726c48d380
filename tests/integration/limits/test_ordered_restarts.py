"""``ordered`` while workers are killed, stopped and replaced, and while the broker is away."""

import itertools
import random
import signal
from contextlib import closing

import pytest

from greenworker.app.services import limit_store
from greenworker.broker.limits.store import SideQueue
from tests.support.polling import wait_until
from tests.support.scheduling.ordered import ORDERING_BROKERS, Ordered

pytestmark = pytest.mark.full

SHORT_LEASE = {"lease_timeout": "3s"}


@pytest.mark.parametrize(("broker", "seed"), list(zip(ORDERING_BROKERS, itertools.count(), strict=False)))
def test_a_seeded_run_of_sends_retries_and_kills_matches_the_model(tmp_path, request, broker, seed):
    """The model is a list for each key. Only a kill may repeat a task, and no task ever runs after a later one."""
    chance = random.Random(seed)
    model = {f"customer {number}": [] for number in range(12)}  # the failures of each task
    with Ordered(tmp_path, request, broker, broker=SHORT_LEASE, worker={"concurrency": 6}) as scene:
        workers = scene.start("0", "1")
        for name in "234":
            for customer in chance.choices(list(model), k=120):
                failures = chance.choice([0, 0, 0, 0, 1, 2])
                timing = {"seconds": chance.choice([0, 0.01, 0.2]), "countdown": chance.choice([0, 0.05, 0.4])}
                scene.step(customer, len(model[customer]), failures=failures, **timing)
                model[customer].append(failures)
            runs = len(scene.journal.lines()) + chance.randrange(20)
            wait_until(lambda runs=runs: len(scene.journal.lines()) >= runs, 30, "more runs", scene.log)
            workers.pop(chance.randrange(2)).kill()
            workers += scene.start(name)
        for customer, failures in model.items():
            scene.wait_for(customer, len(failures) - 1, timeout=90)
            begun = [(line["number"], line["retries"]) for line in scene.lines(customer, "begin")]
            expected = [(number, retry) for number, count in enumerate(failures) for retry in range(count + 1)]
            assert [attempt for attempt, _ in itertools.groupby(begun)] == expected
            assert len(begun) <= len(expected) + 3
            assert not scene.overlaps(customer)


@pytest.mark.parametrize("broker", ORDERING_BROKERS)
def test_the_head_outlasts_a_kill_and_a_deploy_and_a_removed_limit_strands_nothing(tmp_path, request, broker):
    with Ordered(tmp_path, request, broker, broker=SHORT_LEASE, results=True) as scene:
        scene.step("killed", 0, "hang")
        scene.step("killed", 1)
        (first,) = scene.start("first")
        wait_until(lambda: scene.numbers("killed") and list(tmp_path.glob("flag-*")), 30, "the hang", scene.log)
        first.kill()
        (second,) = scene.start("second", broker={"lease_timeout": "60s"})
        assert scene.wait_for("killed", 1) == [0, 0, 1]

        hanging = scene.step("checkpoint", 0, "hang")
        scene.step("checkpoint", 1)
        scene.step("waiting", 0, failures=1, countdown=6)
        scene.step("waiting", 1)
        scene.steps("busy", range(60), seconds=0.05)
        scene.wait_for("waiting", 0, "error")
        wait_until(scene.flag(hanging).exists, 30, "the hang")
        assert second.stop(signal.SIGTERM) == 0
        (third,) = scene.start("third")
        assert scene.wait_for("checkpoint", 1, timeout=15) == [0, 0, 1]
        assert scene.wait_for("busy", 59, timeout=15) == list(range(60))
        assert scene.wait_for("waiting", 1, timeout=15) == [0, 0, 1]

        assert third.stop(signal.SIGTERM) == 0
        scene.steps("removed", range(5))
        scene.start("fourth", **{"limit tests.plain": {"ordered": "no"}})
        wait_until(lambda: len(scene.numbers("removed", "done")) == 5, 60, "the drained tasks", scene.log)


def test_a_worker_without_the_task_leaves_its_keys_in_order(tmp_path, request):
    with Ordered(tmp_path, request, "sqlite") as scene:
        scene.steps("kept", range(3))
        abandoned = SideQueue("celery", "tests.gone", "key")
        scene.client.publisher.publish([scene.client.prepare("tests.gone", (), {}, {"queue": abandoned.name})])
        with closing(limit_store(scene.client.settings, create=True)) as store:
            store.mark_side_queue(abandoned)
        with scene.worker("other", app="tests.support.task_modules.job_tasks:app") as other:
            other.wait_for_line("The limit of tests.gone has changed", 60.0)
        assert "in order" not in other.output
        scene.start("own")
        assert scene.wait_for("kept", 2) == [0, 1, 2]


@pytest.mark.parametrize("broker", ["redis", "postgresql"])
def test_lost_connections_keep_the_order(tmp_path, request, broker):
    with Ordered(tmp_path, request, broker, broker={"lease_timeout": "8s"}) as scene:
        proxy = scene.proxy()
        scene.start("one", "two", broker={"url": scene.through(proxy)})
        for customer in "abc":
            scene.steps(customer, range(150), seconds=0.01)
        for number in (10, 50, 90):
            scene.wait_for("a", number, timeout=60)
            proxy.cut()
        for customer in "abc":
            runs = scene.wait_for(customer, 149, timeout=60)
            assert [number for number, _ in itertools.groupby(runs)] == list(range(150))
            assert not scene.overlaps(customer)
