"""``ordered`` together with giving up, lists of rates and cancelled jobs, and what operators see of its tasks."""

import json
import shlex

import pytest

from greenworker import chain
from tests.support.polling import wait_until
from tests.support.scene import node
from tests.support.scheduling.ordered import APP, BY_CUSTOMER, ORDERING_BROKERS, Ordered
from tests.support.worker import run_in_process

pytestmark = pytest.mark.full

HOUR = 3_600
SOON = 15.0  # seconds; less than the interval at which a worker looks at a waiting retry anyway
GIVES_UP = {"pause_after": f"1 failures in 1m {BY_CUSTOMER}", "max_pause": "1s", "give_up_after": "1s"}
SECTIONS = {
    "limit tests.plain": GIVES_UP,
    "limit tests.child": {**GIVES_UP, "pause_after": f"3 failures in 1s {BY_CUSTOMER}"},
    "limit tests.guarded": {"rate_limit": f"3/s, 20/2s of argument number {BY_CUSTOMER}", "rate_scope": "cluster"},
    "limit tests.mixed": {"rate_limit": "5/s, 1000/m of argument number", "rate_scope": "cluster"},
}


@pytest.fixture(scope="module", params=ORDERING_BROKERS)
def scene(request, tmp_path_factory):
    with Ordered(tmp_path_factory.mktemp("combined"), request, request.param, results=True, **SECTIONS) as scene:
        scene.start("one", "two", worker={"concurrency": 8})
        yield scene


def wait_for_breaker(scene, customer, state, waiting):
    def listed():
        reply = scene.sender.control.broadcast("breakers", reply=True, limit=1, timeout=5)
        (breakers,) = reply[0].values()
        return [(each["state"], each["waiting"]) for each in breakers if each["key"] == customer]

    wait_until(lambda: listed() == [(state, waiting)], 30, state, listed)


def test_a_key_that_is_given_up_on_is_counted_and_can_be_purged(scene):
    scene.flag("down-gone").touch()
    scene.steps("gone", range(5), countdown=0.1)
    wait_for_breaker(scene, "gone", "given up", 5)
    _, report = run_in_process(scene.folder, "doctor", "--json", "-A", APP, "-C", str(scene.folder / "client.ini"))
    (finding,) = [each for each in json.loads(report)["findings"] if "for gone has given up" in each["text"]]
    assert "5 task(s) wait" in finding["text"]
    queue = json.loads(scene.command("queues", "--json"))["queues"]["celery"]
    assert (queue["depth"], queue["delayed"], queue["demand"]) == (0, 5, 0)

    advised = shlex.split(finding["fix"].partition("instead: greenworker ")[2])
    assert "5 messages deleted" in run_in_process(scene.folder, *advised, "--force")[1]
    scene.flag("down-gone").unlink()
    scene.step("gone", 5)
    wait_for_breaker(scene, "gone", "given up", 1)
    scene.command("control", "close_breaker", "tests.plain", "key=gone")
    assert set(scene.wait_for("gone", 5, timeout=SOON)) == {0, 5}


def test_retries_that_are_too_rare_to_open_the_breaker_make_it_give_up(scene):
    scene.flag("down-rare").touch()
    scene.steps("rare", range(3), task="child", countdown=1.2)
    wait_for_breaker(scene, "rare", "given up", 3)
    scene.flag("down-rare").unlink()
    scene.sender.control.close_breaker("tests.child", key="rare")
    assert scene.wait_for("rare", 2, timeout=SOON) == [0, 0, 0, 0, 1, 2]


def test_closing_a_breaker_ends_one_delay_of_its_keys_retry(scene):
    for customer in "closed", "left":
        scene.step(customer, 0, failures=2, countdown=HOUR)
        scene.step(customer, 1)
        wait_for_breaker(scene, customer, "open", 2)
    # A second worker might get the command only after the attempt has failed, and close the breaker again.
    scene.sender.control.close_breaker("tests.plain", key="closed", destination=node("one"))
    wait_until(lambda: scene.numbers("closed", "error") == [0, 0], SOON, "the second attempt", scene.log)
    scene.step("beside", 0, seconds=2)
    scene.wait_for("beside", 0)
    assert scene.numbers("closed") == [0, 0]

    scene.sender.control.close_breaker("tests.plain", key="closed")
    assert scene.wait_for("closed", 1, timeout=SOON) == [0, 0, 0, 1]
    assert scene.numbers("left") == [0]


def test_failed_tasks_are_selected_by_the_key_of_their_order(scene):
    def failed(*filters):
        return scene.command("failed", "list", "--json", *filters).splitlines()

    for customer in "ann", "bob":
        scene.step(customer, 0, "fail once", task="paused")
    wait_until(lambda: len(failed()) == 2)
    assert len(failed("--key", "customer=ann")) == 1
    scene.command("failed", "retry", "--force", "--key", "customer=ann")
    assert scene.wait_for("ann", 0) == [0, 0]
    assert scene.numbers("bob") == [0]


@pytest.mark.parametrize(("task", "least"), [("guarded", 4.0), ("mixed", 2.0)])
def test_a_list_of_rates_holds_and_keeps_the_order(scene, task, least):
    """The weights add up to 55, so the rate per key needs more than two of its periods."""
    scene.steps(task, range(11), task=task)
    assert scene.wait_for(task, 10) == list(range(11))
    starts = [line["at"] for line in scene.lines(task, "begin")]
    assert least - 0.1 < starts[-1] - starts[0] < least + 6


def test_a_cancelled_job_frees_the_key_of_its_waiting_retry(scene):
    task = scene.sender.tasks["tests.paused"]
    job = chain(task.si("job", 0, failures=1, countdown=HOUR), task.si("job", 1)).apply_async()
    task.delay("job", 2)
    scene.wait_for("job", 0, "error")
    scene.step("beside the job", 0, seconds=1)
    scene.wait_for("beside the job", 0)
    job.revoke()
    assert scene.wait_for("job", 2, timeout=SOON) == [0, 2]
    assert job.state == "REVOKED"
