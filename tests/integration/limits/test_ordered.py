"""``ordered`` on two workers: what keeps the head of a key, and what lets its next task go."""

import asyncio
import itertools
import time

import pytest

from greenworker import chain, in_transaction
from tests.support.polling import wait_until
from tests.support.scheduling.ordered import ORDERING_BROKERS, Ordered

pytestmark = pytest.mark.full

HOUR = 3_600
SOON = 15.0  # seconds; less than the interval at which a worker looks at a waiting retry anyway


@pytest.fixture(scope="module", params=ORDERING_BROKERS)
def scene(request, tmp_path_factory):
    with Ordered(tmp_path_factory.mktemp("ordered"), request, request.param, task={"max_crashes": 3}) as scene:
        scene.start("one", "two", worker={"concurrency": 8})
        yield scene


@pytest.mark.parametrize("task", ["plain", "child"])
def test_a_retry_keeps_the_head(scene, task):
    scene.step(task, 0, task=task, failures=2, countdown=0.2)
    scene.step(task, 1, "retry itself", task=task)
    scene.step(task, 2, "requeue", task=task)
    scene.steps(task, range(3, 30), task=task, seconds=0.005)
    assert scene.wait_for(task, 29) == [0, 0, 0, 1, 1, 2, 2, *range(3, 30)]
    assert not scene.overlaps(task)
    first, second, *_ = scene.lines(task, "begin")
    assert second["at"] - first["at"] >= 0.2


def test_a_task_that_has_ended_for_good_lets_the_next_go(scene):
    scene.step("ends", 0, "fail", seconds=0.3)
    scene.step("ends", 1, "reject")
    scene.step("ends", 2, options={"expires": 0.1})
    scene.step("ends", 3, failures=1, countdown=HOUR, options={"expires": 3})
    scene.step("ends", 4)
    assert scene.wait_for("ends", 4, timeout=SOON) == [0, 1, 3, 4]


def test_a_task_that_keeps_crashing_lets_the_next_go(scene):
    scene.step("crash", 0, "crash", task="child")
    scene.step("crash", 1, task="child")
    *crashes, last = scene.wait_for("crash", 1)
    assert (set(crashes), last) == ({0}, 1)


def test_a_revoked_retry_lets_the_next_go_and_has_delayed_no_other_key(scene):
    task_id = scene.step("revoked", 0, failures=1, countdown=HOUR)
    scene.step("revoked", 1)
    scene.wait_for("revoked", 0, "error")
    scene.steps("beside", range(3), seconds=0.3)
    scene.wait_for("beside", 2)
    assert scene.numbers("revoked") == [0]
    scene.sender.control.revoke(task_id)
    assert scene.wait_for("revoked", 1, timeout=SOON) == [0, 1]


@pytest.mark.parametrize("words", [(), ("--key", "customer=purged 2")])
def test_a_purge_frees_the_key(scene, words):
    customer = f"purged {len(words)}"
    scene.step(customer, 0, failures=1, countdown=HOUR)
    scene.step(customer, 1)
    scene.wait_for(customer, 0, "error")
    scene.step(f"after {customer}", 0, seconds=1)
    scene.wait_for(f"after {customer}", 0)
    scene.command("purge", "--force", *words)
    scene.step(customer, 2)
    assert scene.wait_for(customer, 2, timeout=SOON) == [0, 2]


def test_an_open_breaker_and_a_rate_keep_the_order(scene):
    scene.flag("down-guarded").touch()
    scene.steps("guarded", range(20), task="guarded")
    wait_until(lambda: len(scene.numbers("guarded", "error")) >= 4, 30, "two probes", scene.log)
    scene.flag("down-guarded").unlink()
    runs = scene.wait_for("guarded", 19)
    assert runs == [0] * runs.count(0) + list(range(1, 20))
    starts = [line["at"] for line in scene.lines("guarded", "begin")]
    assert starts[3] - starts[2] > 0.4
    assert 0.7 < starts[-1] - starts[-19] < 4  # a key that loses its wakeup waits for a sweep, up to 5 s each time


def test_limits_with_other_keys_keep_the_order_and_hold(scene):
    customers = [f"mixed {number}" for number in range(5)]
    for customer in customers:
        scene.steps(customer, range(6), task="mixed", seconds=0.05)
    for customer in customers:
        assert scene.wait_for(customer, 5) == list(range(6))
    changes = [1 if line["event"] == "begin" else -1 for line in scene.journal.lines() if "mixed" in line["task"]]
    assert max(itertools.accumulate(changes)) == 2


def test_a_pause_keeps_the_order(scene):
    scene.flag("down-paused").touch()
    scene.steps("paused", range(40), task="paused", countdown=0.1)
    scene.wait_for("paused", 0, "error")
    scene.command("control", "pause_task", "tests.paused")
    scene.flag("down-paused").unlink()
    scene.steps("paused", range(40, 50), task="paused")
    scene.step("during the pause", 0, seconds=2.5)
    scene.wait_for("during the pause", 0)
    assert 39 not in scene.numbers("paused")
    scene.command("control", "resume_task", "tests.paused")
    runs = scene.wait_for("paused", 49)
    assert runs == [0] * runs.count(0) + list(range(1, 50))


def test_every_way_of_sending_joins_the_order(scene):
    task = scene.sender.tasks["tests.plain"]
    task.delay("ways", 0, failures=1, countdown=1.5)
    asyncio.run(task.adelay(customer="ways", number=1))
    chain(task.si("ways", 2), task.si("ways", 4)).apply_async()
    task.delay("ways", 3)
    assert scene.wait_for("ways", 4) == [0, 0, 1, 2, 3, 4]
    scene.sender.send_task("tests.relay", ("plain", "relayed", 20))
    assert scene.wait_for("relayed", 19) == list(range(20))
    assert "did not know" not in scene.log()


def test_a_failed_task_that_is_sent_again_joins_the_end(scene):
    task_id = scene.step("again", 0, "fail once")
    scene.step("again", 1, failures=1, countdown=3)
    scene.wait_for("again", 1, "error")
    wait_until(lambda: task_id in scene.command("failed", "list", "--json"), 10, "the failure")
    scene.command("failed", "retry", "--force", task_id)
    assert scene.wait_for("again", 0) == [0, 1, 1, 0]
    assert "did not know" not in scene.log()


def test_a_message_from_a_sender_without_the_rule_is_reported_and_waits_its_turn(scene):
    scene.step("stray", 0, failures=1, countdown=1.5)
    scene.step("stray", 1)
    (task_id,) = scene.send("plain", "stray", 2, priority=7)
    assert scene.wait_for("stray", 2) == [0, 0, 1, 2]
    assert any(f"[{task_id}] is ordered, but its sender" in worker.output for worker in scene.workers)


def test_a_send_to_an_idle_key_starts_well_within_a_second(scene):
    waits = []
    for number in range(9):
        sent_at = time.time()
        scene.step(f"idle {number}", 0)
        scene.wait_for(f"idle {number}", 0)
        waits.append(scene.lines(f"idle {number}")[0]["at"] - sent_at)
    assert sorted(waits)[4] < 0.4


def test_a_transaction_holds_up_nobody_and_counts_from_its_commit(scene):
    if not scene.url.startswith("postgresql"):
        pytest.skip("only PostgreSQL joins transactions")
    import psycopg

    with psycopg.connect(scene.url.partition("?")[0]) as connection:
        with in_transaction(connection):
            scene.step("joined", 0)
        scene.step("joined", 1)
        assert scene.wait_for("joined", 1) == [1]
        connection.rollback()
        with in_transaction(connection):
            scene.steps("committed", range(3))
        scene.step("joined", 2)
        assert scene.wait_for("joined", 2) == [1, 2]
        assert scene.side("committed") not in scene.listed()
        connection.commit()
    assert scene.wait_for("committed", 2) == [0, 1, 2]


def test_a_backlog_of_many_keys_starves_no_other_task(scene):
    calls = [("tests.plain", (f"many {key}", number), {"seconds": 0.2}, {}) for number in range(4) for key in range(60)]
    scene.sender.bulk(calls)
    scene.wait_for("many 0", 0)
    scene.step("free", 0, task="free")
    scene.wait_for("free", 0)
    assert sum(len(scene.numbers(f"many {key}")) for key in range(60)) < 160
    for key in range(60):
        assert scene.wait_for(f"many {key}", 3) == [0, 1, 2, 3]
