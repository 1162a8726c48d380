"""Lists of rates and rates with weights, on real workers and against a provider that refuses what exceeds them."""

import random

import pytest

from greenworker.app.remote.survey import survey
from tests.conftest import new_broker_url
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, Scene
from tests.support.servers.metered_provider import metered_provider
from tests.support.worker import run

pytestmark = pytest.mark.full

APP = "tests.support.task_modules.metered_tasks:app"
PERIOD = 30  # seconds; long enough for the whole margin of a second, which a busy machine needs
KEY_PERIOD = 10
REQUESTS, TOKENS = 600, 180_000
RATES = f"{REQUESTS}/{PERIOD}s, {TOKENS}/{PERIOD}s of argument request.tokens"


def new_scene(folder, request, broker, **sections):
    results = new_broker_url("redis", folder, request) if broker == "rabbitmq" else False
    return Scene(folder, new_broker_url(broker, folder, request), app=APP, results=results, **sections)


def calls(provider, account, count):
    """Return arguments whose tokens vary 100-fold."""
    dice = random.Random(count)
    return [(provider.url, account, {"tokens": round(20 * 100 ** dice.random())}) for _ in range(count)]


def set_aside(scene):
    found = survey(scene.client, ["celery"], nodes=False)
    return sum(found.parked.get(side.name, 0) for side in found.side_queues)


@pytest.mark.parametrize("broker", BROKERS)
def test_provider_refuses_nothing_through_a_kill_and_a_restart(tmp_path, request, broker):
    limit = {"limit tests.complete": {"rate_limit": RATES, "rate_scope": "cluster"}}
    with metered_provider(REQUESTS, TOKENS, PERIOD) as provider, new_scene(tmp_path, request, broker, **limit) as scene:
        scene.send_each("complete", calls(provider, "acme", 3_000))  # first, since the provider is in this process
        first, _ = scene.start("one", "two")
        wait_until(lambda: len(provider.served) > 450, 90.0, "the backlog is under way")
        wait_until(lambda: set_aside(scene) > 2_000, 30.0, "the backlog waits on the broker")
        first.kill()
        scene.start("three")
        wait_until(lambda: len(provider.served) > 1_150, 150.0, "three periods' calls")
        assert not provider.refused
        speed.at_least(provider.use("acme"), 0.9, "of the quota")


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_each_account_has_its_own_quotas(tmp_path, request, broker):
    rates = f"50/{KEY_PERIOD}s, 15000/{KEY_PERIOD}s of argument request.tokens per argument account"
    limit = {"limit tests.complete_for": {"rate_limit": rates, "rate_scope": "cluster"}}
    quotas = 50, 15_000, KEY_PERIOD
    with metered_provider(*quotas) as provider, new_scene(tmp_path, request, broker, **limit) as scene:
        scene.start("one", "two")
        scene.send_each("complete_for", calls(provider, "acme", 400) + calls(provider, "zenith", 401))
        wait_until(lambda: set_aside(scene) > 500, 30.0, "the backlogs wait on the broker")
        for account in ("acme", "zenith"):
            wait_until(lambda account=account: len(provider.calls_of(account)) > 100, 90.0, "three periods' calls")
            speed.at_least(provider.use(account), 0.8, "of the quota")
        assert not provider.refused


@pytest.fixture(scope="module")
def scene(request, tmp_path_factory):
    with new_scene(tmp_path_factory.mktemp("quotas"), request, "sqlite") as scene:
        scene.start("one")
        yield scene


def settle(scene):
    """Return once the worker has had time for the earlier messages."""
    for _ in range(3):
        scene.wait_notes(1, *scene.send("deliver_green", "other", ""))


def test_invalid_weights_count_as_one_with_one_warning_and_a_new_limit_keeps_the_count(scene):
    weights = [None, "12", -1, float("nan"), float("inf"), True, [3], 0]
    ids = scene.send_each("weigh", [(), *((weight,) for weight in weights), (1,)])
    scene.wait_notes(9, *ids)
    settle(scene)
    assert not scene.notes(ids[-1])
    assert scene.workers[0].output.count("its rate_limit expected a number of 0 or more in the argument tokens") == 1

    (reply,) = scene.client.control.rate_limit("tests.weigh", "9/d of argument size", reply=True, limit=1)
    assert "the function has no argument 'size'" in str(reply)
    (one_more,) = scene.send("weigh", 1)
    scene.client.control.rate_limit("tests.weigh", "1000/s, 9/d of argument tokens", reply=True, limit=1)
    scene.wait_notes(10, *ids, one_more)
    settle(scene)
    assert len(scene.notes(*ids, one_more)) == 10


def test_weight_above_a_workers_whole_quota_runs_and_uses_it_up(scene):
    ids = scene.send("weigh_here", headers={"cost": 10**18}) + scene.send("weigh_here", headers={"cost": 1})
    scene.wait_notes(1, ids[0])
    settle(scene)
    assert not scene.notes(ids[1])


@pytest.mark.parametrize("isolation", ["green", "process"])
def test_breaker_from_the_definition(scene, isolation):
    task = f"deliver_{isolation}"
    scene.wait_notes(3, *scene.send(task, "own mistake", "key", count=3))
    scene.wait_notes(2, *scene.send(task, "down", "os", count=2))

    def open_breakers():
        found = survey(scene.client, ["celery"], nodes=False).breakers
        return [each for each in found if task in repr(each)]

    wait_until(open_breakers, 20.0, "a breaker is open")
    (breaker,) = open_breakers()
    assert "OSError" in repr(breaker)


def test_rate_per_key_and_burst_from_the_definition(scene):
    scene.send_each("per_account", [(account, "") for account in "aaabbb"])
    wait_until(lambda: len(scene.ids("a") + scene.ids("b")) >= 4, 20.0, "four starts")
    settle(scene)
    assert (len(scene.ids("a")), len(scene.ids("b"))) == (2, 2)


def test_key_whose_next_task_does_not_fit_today_waits_on_the_broker_and_lets_no_light_one_pass(scene):
    scene.wait_notes(1, *scene.send("weigh_for", 6, headers={"tenant": "full"}))
    parked = set_aside(scene)
    held = scene.send("weigh_for", 6, headers={"tenant": "full"})
    wait_until(lambda: set_aside(scene) == parked + 1, 20.0, "the heavy task is parked")
    held += scene.send("weigh_for", 1, headers={"tenant": "full"})
    scene.wait_notes(2, *scene.send("weigh_for", 5, count=2, headers={"tenant": "free"}))
    wait_until(lambda: set_aside(scene) == parked + 2, 20.0, "the light task is parked")
    assert not scene.notes(*held)


def test_heavy_task_of_a_key_keeps_its_place_while_it_waits_for_room(scene):
    ids = []
    for tokens in (6, 10):
        ids += scene.send("weigh_often", tokens, headers={"tenant": "acme"})
        settle(scene)
    ids += scene.send("weigh_often", 1, headers={"tenant": "acme"})
    assert [line["id"] for line in scene.wait_notes(2, *ids)] == ids[:2]


def test_celery_tasks_attributes_are_left_to_the_project(tmp_path):
    (tmp_path / "proj.py").write_text(
        "from celery import Celery\n"
        "app = Celery('proj', broker='memory://')\n"
        "@app.task(ordered=True, burst='loud', pause_after='1 failure in 1m')\n"
        "def sort(): pass\n"
    )
    done = run(tmp_path, "check-config", "--import", "-A", "proj")
    assert done.returncode == 0, done.stderr
    assert "pause_after" not in done.stderr
