"""The history says which wait it has measured, and has the tasks that ended without a run."""

import signal
import time

import pytest
from celery import chord, group, signals

import greenworker
from tests.support.monitoring.diagnosis import NODE, Shop
from tests.support.monitoring.history import runs
from tests.support.polling import wait_until

pytestmark = pytest.mark.full


@pytest.mark.parametrize("broker", ["redis", "rabbitmq", "sqlite"])
def test_the_wait_includes_the_queue_or_says_that_it_does_not(open_scene, broker):
    shop = Shop(open_scene(broker), "celery")
    plain = shop.scene.celery.send_task("shop.echo", [1]).id
    before = time.time()
    signals.before_task_publish.connect(greenworker.add_timestamp)
    try:
        stamped = shop.scene.celery.send_task("shop.echo", [2]).id
    finally:
        signals.before_task_publish.disconnect(greenworker.add_timestamp)
    after = time.time()
    with shop.start(task={"history": "1h"}) as worker:
        worker.wait_for_line("succeeded", count=2)
        assert worker.stop() == 0
    (run,) = (each for each in runs(shop) if each["id"] == stamped)
    sent_at = run["at"] - run["runtime"] - run["waited"]
    assert before - 0.01 < sent_at < after + (run["at"] - after) / 2, "it has waited for the worker's start"
    assert " to start" in shop.run("task", stamped).stdout
    assert ("waited at least" if broker == "sqlite" else "in the worker") in shop.run("task", plain).stdout


@pytest.mark.parametrize("isolation", [{}, {"isolation": "green"}], ids=["default", "green"])
def test_tasks_that_end_without_a_run_are_in_the_history(open_scene, isolation):
    scene = open_scene("redis", results="redis")
    shop = Shop(scene, "celery", scene.results_url)

    def task(name, task_id):
        return scene.celery.signature(f"shop.{name}", ["text"], immutable=True, task_id=task_id)

    with shop.start(task={"history": "1h", **isolation}) as worker:
        parts = [task("fail", "part-1"), task("fail", "part-2"), task("echo", "part-3")]
        results = [
            chord(parts, task("echo", "body"), app=scene.celery).delay(),
            (task("fail", "first") | task("echo", "second")).delay(),
            task("unknown", "unregistered").delay(),
            task("echo", "expired").apply_async(expires=-1),
        ]
        for result in results:
            assert isinstance(result.get(60, propagate=False), Exception)
        assert "WAITING" not in shop.run_with_workers("task", "body", "--json").stdout
        assert worker.stop() == 0
    others = [each for each in runs(shop) if not each["id"].startswith(("part", "first"))]
    assert sorted((each["id"], each["state"], each["exception"]) for each in others) == [
        ("body", "FAILURE", "ChordError"),
        ("expired", "REVOKED", "TaskRevokedError"),
        ("second", "FAILURE", "ValueError"),
        ("unregistered", "REJECTED", "NotRegistered"),
    ]
    assert "not run, because task first ended with ValueError" in shop.run("task", "second").stdout


def test_a_lost_task_has_failed_and_exhausted_retries_show_no_arguments(open_scene):
    shop = Shop(open_scene("redis"), "celery")
    with (shop.scene.folder / "shop.py").open("a") as file:
        file.write("@app.task(bind=True, max_retries=0)\ndef give_up(self, card): self.retry()")
    with shop.start(task={"history": "1h"}) as worker:
        shop.wait_for(shop.send("give_up", "s3cret", argsrepr="(hidden)"), "FAILURE")
        shop.wait_for(shop.send("hold", "never"), "STARTED")
        wait_until(lambda: shop.scene.client.control.inspect(NODE, 20.0).stats()["total"].get("shop.hold"))
        worker.send(signal.SIGQUIT)
        worker.wait()
    found = runs(shop)
    assert [each["exception"] for each in found] == ["MaxRetriesExceededError", "TaskLostError"]
    assert {each["state"] for each in found} == {"FAILURE"}
    assert "s3cret" not in str(found)
    assert "is requeued" not in worker.output


@pytest.mark.parametrize("kind", ["celery", "native"])
def test_a_group_after_a_failed_step_is_recorded_without_secrets(open_scene, kind):
    scene = open_scene("redis", results="redis")
    shop = Shop(scene, kind, scene.results_url)
    with (scene.folder / "shop.py").open("a") as file:
        file.write("@app.task(name='shop.login')\ndef login(user, password, **more): pass")
    # With Redis as its backend, the sender would stay subscribed to the results that never come.
    scene.celery.conf.result_backend = "cache+memory://"

    def task(task_id, *args, name="shop.login", kwargs=None, **options):
        return scene.celery.signature(name, args, kwargs, task_id=task_id, **options)

    members = group(
        task("partial", "s3cret"),
        task("whole", "ann", "s3cret", immutable=True) | task("named", kwargs={"password": "s3cret", "order": 7}),
        task("card", "s3cret", kwargs={"card": "s3cret"}),
        task("excluded", kwargs={"card": "s3cret"}, name="billing.charge"),
    )
    with shop.start(task={"history": "1h"}, **{"task billing.*": {"history": "no"}}) as worker:
        (task("first", 1, name="shop.fail") | members | task("last", "s3cret")).delay()
        (task("second", 2, name="shop.fail") | group(task("one"), task("two"))).delay()
        task("unknown", "s3cret", kwargs={"token": "s3cret"}, name="shop.unknown").delay()
        for task_id, state in ("last", "FAILURE"), ("second", "FAILURE"), ("unknown", "REJECTED"):
            shop.wait_for(task_id, state)
        assert worker.stop() == 0
    assert sorted((each["id"], each["arguments"]) for each in runs(shop) if each["runtime"] is None) == [
        *((task_id, None) for task_id in ("card", "last", "named", "one", "partial", "two")),
        ("unknown", "('***',) {'token': '***'}"),
        ("whole", None),
    ]
