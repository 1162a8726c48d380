"""The history of runs: what it keeps, how it is searched, and that its store never holds up a task."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from contextlib import closing
from urllib.request import urlopen

import pytest

from greenworker.app.remote.stored_history import HistoryReader
from greenworker.app.services import history_store
from greenworker.protocol.history import LONG_PERIOD, Query
from tests.support.monitoring.diagnosis import NODE, Shop, wait_for_value
from tests.support.monitoring.history import SECTIONS, count_ended, open_shop, runs
from tests.support.polling import wait_until
from tests.support.servers.redis_server import RedisServer
from tests.support.tiers import quick_only

BROKEN = "broken\x1b[2J"


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "broker"),
    [("celery", "redis"), ("native", "sqlite"), ("celery", "rabbitmq")],
)
def test_history_covers_all_workers_and_outlives_them(open_scene, kind, broker):
    scene = open_scene(broker, results="redis" if broker == "rabbitmq" else False)
    shop = open_shop(scene, kind)
    shop.environ["GREENWORKER_RESULTS_URL"] = scene.results_url
    workers = scene.start("one", "two", app="shop:app", environ=shop.environ, **SECTIONS)
    orders = {customer: shop.send("order", customer) for customer in ("acme", BROKEN, *map(str, range(20)))}
    hidden = shop.send("resize", "s3cret", argsrepr="(<hidden>,)")
    shop.send("ping")
    wait_until(lambda: count_ended(shop) == 2 * len(orders) + 3)
    assert [worker.stop() for worker in workers] == [0, 0]

    everything = runs(shop, "--limit", "100")
    assert len(everything) == 2 * len(orders) + 2 and "s3cret" not in json.dumps(everything)
    assert len({run["node"] for run in everything}) == 2
    [resized] = (run for run in everything if run["id"] == hidden)
    assert resized["arguments"] == "(<hidden>,)" and int(resized["result"]) not in [each.pid for each in workers]
    assert resized["breakdown"]["parts"]["cpu"] > 0

    [failed] = runs(shop, "--key", f"customer={BROKEN}", "--task", "shop.*", "--state", "failed", "--since", "2h")
    assert (failed["attempt"], failed["queue"], failed["exception"]) == (2, "celery", "ConnectionError")
    assert failed["parent"] == failed["root"] == orders[BROKEN]
    shown = shop.run("task", failed["id"])
    assert shown.returncode == 0 and "\x1b" not in shown.stdout
    assert re.search(r"Attempts +1 .* RETRY .*\n +2 .* FAILURE .* ConnectionError\n", shown.stdout)
    assert f"Parent       {failed['parent']}" in shown.stdout


@pytest.mark.full
def test_commands(open_scene):
    shop = open_shop(open_scene("redis"), "celery")
    with shop.start(**SECTIONS):
        order = shop.send("order", "Zoë")
        shop.send("order", BROKEN)
        wait_until(lambda: count_ended(shop) == 5)
    [webhook] = runs(shop, "--search", "SENT TO ZOË")
    first, second = runs(shop, order)
    assert {first["id"], second["id"]} == {order, webhook["id"]}
    assert first["at"] <= second["at"]  # by their ends, and a task can end before the one that has sent it
    assert f"Children     {webhook['id']}  SUCCESS  shop.webhook" in shop.run("task", order).stdout
    for columns in "80", "200":
        shop.environ["COLUMNS"] = columns
        listed = shop.run("history").stdout
        assert "retried" in listed and "'sent to Zoë'" in listed and "\x1b" not in listed
    missing = shop.run("history", "--until", "1h")
    assert missing.returncode == 1 and "The history goes back to" in missing.stderr
    for flag, value, text in (
        ("--key", "acme", "NAME=VALUE"),
        ("--state", "sad", "succeeded"),
        ("--limit", "0", "from 1"),
    ):
        refused = shop.run("history", flag, value)
        assert refused.returncode == 64 and text in refused.stderr
    assert shop.run("top").returncode == 1


@pytest.mark.full
def test_printed_time_selects_its_run_when_the_project_changes_the_zone(open_scene):
    shop = open_shop(open_scene("redis"), "celery")
    shop.environ["TZ"] = "Asia/Tokyo"
    with (shop.scene.folder / "shop.py").open("a") as source:
        source.write("os.environ['TZ'] = 'America/Phoenix'; time.tzset()")  # as Django does
    with shop.start(task={"history": "1h"}):
        task_id = shop.send("ping")
        shop.wait_for(task_id, "SUCCESS")
    printed = re.search(r"(\S+) +succeeded", shop.run("history").stdout)[1]
    assert printed.endswith("-07:00")
    assert [run["id"] for run in runs(shop, "--since", printed, "--until", printed)] == [task_id]


@pytest.mark.full
def test_failed_tasks_and_dead_letters_have_the_times_of_the_history(open_scene):
    shop = Shop(open_scene("redis"), "celery")
    shop.environ |= {"TZ": "Asia/Tokyo", "COLUMNS": "120"}
    with (shop.scene.folder / "shop.py").open("a") as source:
        source.write("os.environ['TZ'] = 'America/Phoenix'; time.tzset()")
    with shop.start(task={"history": "1h"}):
        shop.wait_for(shop.send("fail", "text"), "FAILURE")
        shop.wait_for(shop.send("reject"), "REJECTED")
    time_pattern = r"\d{4}-\S{14}-07:00"
    assert re.search(time_pattern, shop.run("dead", "show", "--all", "-b", shop.scene.url).stdout)
    [printed] = re.findall(time_pattern, shop.run("failed", "list", "-b", shop.scene.url).stdout)
    assert json.loads(shop.run("failed", "list", "--since", printed, "--json").stdout)["at"].endswith("+00:00")
    for command in "history", "failed list", "top":
        assert "is in the future" in shop.run(*command.split(), "--since", "2999-01-01").stderr
    assert "is after --until" in shop.run("history", "--since", "1h", "--until", "2h").stderr


@pytest.mark.full
def test_a_recycle_is_no_deploy(open_scene):
    shop = open_shop(open_scene("redis"), "native")
    with shop.start(task={"history": "1h"}, worker={"processes": 1, "max_tasks": 1}) as worker:
        for count in 1, 2:
            shop.send("ping")
            worker.wait_for_line("Stopped; all running tasks finished", 60.0, count=count)
    report = json.loads(shop.run("top", "--since", "1h", "--json").stdout)
    assert len(report["deploys"]) == 1 and report["changes"][0]["after"]["runs"] == 2


@pytest.mark.full
@pytest.mark.parametrize(
    "sections",
    [{"worker": {"processes": 1}}, {"http": {"listen": "127.0.0.1:0"}}],
    ids=["generations", "single"],
)
def test_a_restart_after_a_crash_is_no_deploy_but_the_next_reload_is(open_scene, sections):
    shop = open_shop(open_scene("redis"), "native")
    ready = rf"^{NODE} ready"
    with closing(history_store(shop.scene.client.settings)) as store:
        with shop.start(task={"history": "1h"}, **sections) as worker:
            [started_at] = wait_for_value(lambda: HistoryReader(store).trends(LONG_PERIOD, "")["deploys"])
            os.kill(shop.scene.client.control.inspect(NODE, 20.0).stats()["pid"], signal.SIGKILL)
            worker.wait_for_line(ready, 60.0, count=2)
            shop.wait_for(shop.send("ping"), "SUCCESS")
            reloaded_at = time.time()
            worker.send(signal.SIGHUP)
            wait_until(lambda: HistoryReader(store).trends(LONG_PERIOD, "")["deploy"] > reloaded_at, 60.0)
            assert worker.stop() == 0
        trends = HistoryReader(store).trends(LONG_PERIOD, "", started_at)
    assert len(trends["deploys"]) == len(trends["starts"]) == 2
    assert [row["name"] for row in trends["changes"]] == ["shop.ping"]


@pytest.mark.full
def test_without_history_only_the_keys_are_remembered(open_scene):
    scene = open_scene("redis")
    shop = open_shop(scene, "celery")
    shop.start(**{"limit shop.webhook": SECTIONS["limit shop.webhook"]})
    for customer in "acme", "globex":
        shop.send("order", customer)
    wait_until(lambda: count_ended(shop) == 4)
    [run] = runs(shop, "--key", "customer=acme", "--timeout", "3s")
    assert (run["name"], run["arguments"]) == ("shop.webhook", None)
    assert "Set [task] history" in shop.run("history").stderr
    assert scene.workers[0].stop() == 0
    assert runs(shop) == []


@pytest.mark.full
def test_rabbitmq_alone_keeps_the_history_in_the_state_directory(open_scene):
    shop = open_shop(open_scene("rabbitmq"), "celery")
    with shop.start(task={"history": "1h"}):
        task_id = shop.send("ping")
        shop.wait_for(task_id, "SUCCESS")
    assert [run["id"] for run in runs(shop)] == [task_id]


@pytest.mark.parametrize("broker", quick_only(["redis", "sqlite", "rabbitmq"], "sqlite"))
def test_time_in_a_side_queue_counts_as_waiting(open_scene, broker):
    scene = open_scene(broker, results="redis" if broker == "rabbitmq" else False)
    shop = open_shop(scene, "native")
    with shop.start(task={"history": "1h"}):
        scene.client.control.pause_task("shop.ping", reply=True, limit=1, timeout=20.0)
        task_id = scene.celery.send_task("shop.ping").id if broker != "sqlite" else shop.send("ping")
        wait_until(lambda: [each for each in shop.history(task_id) if each["state"] == "RECEIVED"] == [])
        shop.wait_for(shop.send("nap", "acme", 0.5), "SUCCESS")
        scene.client.control.resume_task("shop.ping", reply=True, limit=1, timeout=20.0)
        shop.wait_for(task_id, "SUCCESS")
    with closing(history_store(scene.client.settings)) as store:
        [run] = HistoryReader(store).search(Query(id=task_id), 10)
        trends = HistoryReader(store).trends(LONG_PERIOD, "")
    assert run["waited"] >= 0.45
    [row] = (row for row in trends["tasks"] if row["name"] == "shop.ping")
    assert row["wait_p50"] == pytest.approx(run["waited"], rel=0.1)
    assert [start["node"] for start in trends["starts"]] == [NODE]


@pytest.mark.full
def test_store_that_hangs_costs_entries_and_no_task(open_scene, redis_url, tmp_path):
    (tmp_path / "store").mkdir()
    with RedisServer(tmp_path / "store") as server:
        scene = open_scene("rabbitmq", results=server.url())
        shop = open_shop(scene, "native")
        worker = shop.start(task={"history": "1h", "ignore_result": "yes"}, http={"listen": "127.0.0.1:0"})
        url = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0]
        server.send(signal.SIGSTOP)
        try:
            scene.client.bulk([("shop.ping", (), {}, {"ignore_result": True})] * 8_000)
            wait_until(lambda: count_ended(shop) == 8_000, 60.0)
            worker.wait_for_line("Some runs are missing from the history")
        finally:
            server.send(signal.SIGCONT)

        def dropped():
            with urlopen(f"{url}/metrics", timeout=20) as response:
                return float(re.search(r"^greenworker_history_dropped_total (\S+)", response.read().decode(), re.M)[1])

        assert wait_for_value(dropped) < 8_000
        with closing(history_store(scene.client.settings)) as store:
            wait_until(lambda: len(HistoryReader(store).search(Query(), 600)) == 600, what="there is room again")
            later = shop.send("ping")
            shop.wait_for(later, "SUCCESS")
            assert worker.stop() == 0
            assert HistoryReader(store).search(Query(id=later), 1)
    assert worker.output.count("missing from the history") == 1
