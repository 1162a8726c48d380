"""A worker of the previous release hands over to this version, with its waiting tasks and all that it has stored."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.request import urlopen

import psutil
import pytest

from greenworker.app.remote.survey import survey
from greenworker.base.resources import cpu_count
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.repository.released import RELEASES, released
from tests.support.scene import OpenScene, Scene, node
from tests.support.servers.limited_service import Service
from tests.support.worker import REPOSITORY, Worker, environment, run

BROKERS = ("rabbitmq", "redis", "postgresql", "sqlite")  # those that the last release has
SQL_BROKERS = ("postgresql", "sqlite")
pytestmark = pytest.mark.full

DELAY = 60.0  # seconds; time enough for the upgrade
DEBOUNCE = 30  # likewise
SECTIONS = {
    "task shop.*.child": {"isolation": "process"},
    "limit shop.limited*": {"shared": "yes", "max_running": "1 per argument account", "running_scope": "cluster"},
    "limit shop.metered*": {"shared": "yes", "rate_limit": "1/s per argument account", "rate_scope": "cluster"},
}


def install(scene: Scene, kind: str, release: str) -> dict[str, str]:
    """Write the project, and return the environment that runs it with ``release``, or with this version."""
    (scene.folder / "shop.py").write_text(load_program("rolling_upgrade/shop"))
    environ = {"KIND": kind, "BROKER": scene.url, "BACKEND": scene.results_url}
    if release:
        folders = (released(release, scene.folder), scene.folder, REPOSITORY)
        environ["PYTHONPATH"] = os.pathsep.join(map(str, folders))
    return environ


def start(
    scene: Scene, version: str, kind: str, thread_safe: bool = True, release: str = RELEASES[-1], **sections: object
) -> Worker:
    """Start the "old" or the "new" version, for a project of the kind "celery" or "own".

    The old one is ``release``, or this version if that is empty.
    """
    environ = install(scene, kind, release if version == "old" else "")
    arguments = ["--thread-safe"] if thread_safe else []
    [worker] = scene.start(version, arguments=arguments, environ=environ, **sections)
    return worker


def send(scene: Scene, task: str, count: int, *args: object, **options: object) -> list[str]:
    """Send ``count`` tasks that run green, and as many that run in a child."""
    green = scene.send(f"shop.{task}", *args, count=count, **options)
    return green + scene.send(f"shop.{task}.child", *args, count=count, **options)


def command(scene: Scene, *words: str) -> str:
    done = run(scene.folder, *words, "-C", str(scene.folder / "client.ini"))
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def failed_ids(scene: Scene) -> set[str]:
    listed = run(scene.folder, "failed", "list", "--json", "-C", str(scene.folder / "client.ini"))
    return {json.loads(line)["id"] for line in listed.stdout.splitlines()}


def starts(scene: Scene, ids: list[str]) -> list[dict]:
    return [line for line in scene.notes(*ids) if line["event"] == "start"]


@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.parametrize("kind", ["celery", "own"])
def test_delayed_paused_limited_and_failed_tasks_survive_a_rolling_upgrade(
    kind: str, broker: str, open_scene: OpenScene
) -> None:
    scene = open_scene(broker, app="shop:app", results="redis", **SECTIONS)

    # The old worker keeps one delayed task in its memory, and leaves tasks of each kind on the broker.
    old = start(scene, "old", kind, worker={"deferred_limit": 1})
    assert f"greenworker {RELEASES[-1]}" in old.output
    command(scene, "control", "pause_task", "shop.paused*", "--timeout", "5")
    due_at = time.time() + DELAY
    delayed = scene.fill("shop.plain", count=5, countdown=DELAY) + scene.fill("shop.plain.child", countdown=DELAY)
    paused = send(scene, "paused", 5)
    failed = send(scene, "plain", 2, "fixed")
    wait_until(lambda: failed_ids(scene) == set(failed), what="the failed tasks")
    wait_until(lambda: scene.parked() >= len(delayed) - 1, what="the delayed tasks to be parked")
    limited = send(scene, "limited", 30, kwargs={"account": "acme"})
    metered = send(scene, "metered", 20, kwargs={"account": "acme"})
    wait_until(lambda: starts(scene, limited) and starts(scene, metered), what="the first limited tasks")
    wait_until(lambda: survey(scene.client, nodes=False).side_queues, what="the side queues")

    # Both run for a while, and then the old one stops.
    new = start(scene, "new", kind)
    plain = send(scene, "plain", 20)
    paused += send(scene, "paused", 5)
    wait_until(lambda: len(starts(scene, plain)) == len(plain), what="the tasks for both workers")
    assert old.stop() == 0

    wait_until(lambda: len(scene.notes(*limited, *metered)) >= 2 * len(limited + metered), 120.0, "the limited tasks")
    assert scene.notes(*paused) == []
    assert failed_ids(scene) == set(failed)
    command(scene, "control", "resume_task", "shop.paused*", "--timeout", "5")
    (scene.folder / "fixed").touch()
    command(scene, "failed", "retry", "--all", "--force")

    everything = delayed + paused + failed + limited + metered + plain
    scene.wait_notes(2 * len(everything), *everything, timeout=DELAY + 30)
    for task_id in everything:
        result = scene.client.AsyncResult(task_id)
        wait_until(lambda result=result: result.state == "SUCCESS", what=f"the result of {task_id}")
    assert new.stop() == 0
    assert Counter(line["id"] for line in starts(scene, everything)) == Counter(everything)
    assert {line["version"] for line in starts(scene, delayed + paused + failed)} == {"new"}
    assert {line["version"] for line in starts(scene, limited)} == {"old", "new"}
    assert min(line["at"] for line in starts(scene, delayed)) >= due_at
    assert max(itertools.accumulate(1 if each == "start" else -1 for each in scene.events(*limited))) == 1
    times = [line["at"] for line in starts(scene, metered)]
    assert max(times) - min(times) >= len(metered) - 3  # the first start may be late, after a child's start-up
    assert (scene.waiting(), scene.parked(), failed_ids(scene)) == (0, 0, set())
    assert "Traceback" not in new.output


@contextmanager
def traffic(scene: Scene) -> Iterator[list[str]]:
    """Send about 35 tasks a second during the block, and yield the growing list of their ids."""
    ids: list[str] = []
    enough = threading.Event()

    def keep_sending() -> None:
        while not enough.wait(0.2):
            ids.extend(send(scene, "plain", 1))
            ids.extend(scene.send("shop.plain", countdown=2))
            ids.extend(scene.send("shop.retried"))
            ids.extend(scene.send("shop.mail", count=3))

    with ThreadPoolExecutor(1) as executor:
        sender = executor.submit(keep_sending)
        try:
            yield ids
        finally:
            enough.set()
        sender.result()


@pytest.mark.every_environment
@pytest.mark.parametrize("broker", BROKERS)
def test_two_workers_are_upgraded_and_rolled_back_under_traffic(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker, app="shop:app", results="redis", **SECTIONS)
    environs = {"old": install(scene, "celery", RELEASES[-1]), "new": install(scene, "celery", "")}
    names = "first", "second"
    workers = dict(zip(names, scene.start(*names, environ=environs["old"]), strict=True))
    backlogs = []

    with traffic(scene) as ids:
        for version, name in itertools.product(("new", "old"), names):
            backlogs += scene.send("shop.mail", count=150)  # each version has its own way to hold these
            backlogs += scene.send("shop.plain", count=300)
            assert workers[name].stop() == 0
            assert "Traceback" not in workers[name].output
            [workers[name]] = scene.start(name, environ=environs[version])
            enough = len(scene.ids("end")) + 300
            wait_until(lambda enough=enough: len(scene.ids("end")) >= enough, 120.0, f"tasks after {name}'s restart")

    ids += backlogs
    wait_until(lambda: set(scene.ids("end")) >= set(ids), 180.0, "all tasks")
    for worker in workers.values():
        assert worker.stop() == 0
        assert "Traceback" not in worker.output
    assert Counter(scene.ids("start")) == Counter(ids)
    assert {line["version"] for line in starts(scene, ids)} == {"old", "new"}
    assert (scene.waiting(), scene.parked(), scene.held(), failed_ids(scene)) == (0, 0, 0, set())


@pytest.mark.parametrize("broker", BROKERS)
def test_tasks_resume_at_their_checkpoints_after_an_upgrade_and_a_rollback(broker: str, open_scene: OpenScene) -> None:
    scene = open_scene(broker, app="shop:app", results=True if broker in SQL_BROKERS else "redis", **SECTIONS)
    old = start(scene, "old", "own")
    imports = send(scene, "import_pages", 1)

    def wait_for_pages(version: str) -> None:
        def has_pages(task_id: str) -> bool:
            return [line["version"] for line in scene.notes(task_id)[-3:]] == [version] * 3

        wait_until(lambda: all(map(has_pages, imports)), 60.0, f"pages from the {version} worker")

    wait_for_pages("old")
    new = start(scene, "new", "own")
    assert old.stop() == 0
    wait_for_pages("new")
    start(scene, "old", "own")
    assert new.stop() == 0
    wait_for_pages("old")
    (scene.folder / "enough").touch()
    for task_id in imports:
        pages = scene.outcome(task_id)
        assert [line["page"] for line in scene.notes(task_id)] == list(range(pages))


@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.parametrize("kind", ["celery", "own"])
@pytest.mark.parametrize("release", [RELEASES[-1], ""], ids=["upgrade", "restart"])
def test_debounced_calls_run_once_across_an_upgrade(
    release: str, kind: str, broker: str, open_scene: OpenScene
) -> None:
    limit = {"limit shop.debounced*": {"debounce": f"{DEBOUNCE}s per argument account"}}
    scene = open_scene(broker, app="shop:app", results="redis", **SECTIONS, **limit)

    def wait_until_superseded(ids: list[str]) -> None:
        wait_until(lambda: {scene.client.AsyncResult(each).state for each in ids} == {"REVOKED"}, 60.0, "revocations")

    old = start(scene, "old", kind, release=release)
    sent_at = time.time()
    superseded = send(scene, "debounced", 1, kwargs={"account": "acme"})
    held_by_old = send(scene, "debounced", 1, kwargs={"account": "acme"})
    never_repeated = send(scene, "debounced", 1, kwargs={"account": "other"})
    assert scene.run("shop.plain") == "done"  # so the old worker has received them all
    new = start(scene, "new", kind)
    assert old.stop() == 0
    last = send(scene, "debounced", 1, kwargs={"account": "acme"})
    assert time.time() < sent_at + DEBOUNCE, "the upgrade took too long for this test"

    runs = last + never_repeated
    scene.wait_notes(2 * len(runs), *runs, timeout=DEBOUNCE + 60)
    wait_until_superseded(superseded + held_by_old)
    assert new.stop() == 0
    assert Counter(line["id"] for line in starts(scene, superseded + held_by_old + runs)) == Counter(runs)
    assert min(line["at"] for line in starts(scene, runs)) >= sent_at + DEBOUNCE
    assert (scene.waiting(), scene.parked(), failed_ids(scene)) == (0, 0, set())
    assert "Traceback" not in old.output + new.output


def test_what_0_11_0_has_stored_moves_no_task_and_sets_no_limit(open_scene: OpenScene) -> None:
    scene = open_scene("redis", app="shop:app", results="redis")

    with Service(capacity=3 * cpu_count()).running() as host:
        old = start(scene, "old", "celery", release="0.11.0")
        for task_id in scene.send("shop.notify", host, count=50 * cpu_count()):
            scene.outcome(task_id)
        assert scene.run("shop.compute") == old.pid
        wait_until(lambda: scene.run("shop.compute") != old.pid, 60.0, "the move to a child")
        assert old.stop() == 0
        assert list(scene.folder.rglob("services-*.json"))

        for thread_safe in True, False:
            new = start(scene, "new", "celery", thread_safe, worker={"concurrency": 10})
            assert (scene.run("shop.compute") == new.pid) == thread_safe
            assert (scene.run("shop.notify", host) == new.pid) == thread_safe
            assert scene.client.control.inspect(node("new"), 20.0).services()[host]["limit"] is None
            assert new.stop() == 0
            assert "Traceback" not in new.output


def test_the_old_supervisor_serves_its_status_and_metrics_after_a_reload_onto_new_workers(
    open_scene: OpenScene,
) -> None:
    scene = open_scene("redis", app="shop:app", results="redis", http={"listen": "127.0.0.1:0"})
    supervisor = start(scene, "old", "celery", worker={"processes": 2, "concurrency": 10})
    supervisor.wait_for_line("worker processes are ready", 60.0)
    url = re.search(r"http://[\d.:]+", supervisor.wait_for_line("Serving HTTP at"))[0]

    def get(path: str) -> str:
        with urlopen(url + path, timeout=20) as response:
            return response.read().decode()

    def version() -> str:
        (line,) = [line for line in scene.wait_notes(2, *scene.send("shop.plain")) if line["event"] == "start"]
        return line["version"]

    assert version() == "old"
    old_processes = psutil.Process(supervisor.pid).children()
    installed = released(RELEASES[-1], scene.folder)
    installed.rename(scene.folder / "uninstalled")
    installed.symlink_to(REPOSITORY)
    supervisor.send(signal.SIGHUP)
    wait_until(lambda: not any(each.is_running() for each in old_processes), 90.0, state=lambda: supervisor.output)
    assert version() == "new"

    with Service().running() as host:

        def is_listed() -> bool:
            scene.run("shop.notify", host)
            hosts = [row["host"] for row in json.loads(get("/status"))["services"]]
            return host in hosts and f'{{host="{host}"}}' in get("/metrics")

        wait_until(is_listed, 60.0, "the host in the status and the metrics", lambda: supervisor.output)
    assert supervisor.stop() == 0
    assert "Traceback" not in supervisor.output


@pytest.mark.parametrize("broker", BROKERS)
def test_an_old_worker_runs_the_tasks_that_were_parked_for_their_turn(broker: str, open_scene: OpenScene) -> None:
    """The key of ``max_running`` implies ``fair``, so these side queues appear without any new setting."""
    limit = {"limit shop.limited": {"max_running": "10 per argument account"}}
    scene = open_scene(broker, app="shop:app", results="redis", **limit)
    new = start(scene, "new", "celery", thread_safe=False, worker={"concurrency": 2})
    ids = scene.send_each("shop.limited", [(None, account) for account in "abc" for _ in range(100)])

    def is_parked() -> bool:
        return any("in turns" in side.task for side in survey(scene.client, nodes=False).side_queues)

    wait_until(is_parked, 60.0, "the backlog to be parked")
    old = start(scene, "old", "celery")
    assert new.stop() == 0
    scene.wait_notes(2 * len(ids), *ids, timeout=100.0)
    assert Counter(line["id"] for line in starts(scene, ids)) == Counter(ids)
    assert "Traceback" not in old.output + new.output


@pytest.mark.parametrize("broker", BROKERS)
def test_each_version_reads_the_history_of_both(broker: str, open_scene: OpenScene) -> None:
    results = True if broker in SQL_BROKERS else "redis"
    scene = open_scene(broker, app="shop:app", results=results, task={"history": "1h"}, **SECTIONS)
    expected = {}
    for version in "old", "new", "old":
        worker = start(scene, version, "own")
        sent = dict.fromkeys(send(scene, "plain", 2), "SUCCESS")
        sent |= dict.fromkeys(send(scene, "plain", 1, "missing"), "FAILURE")
        wait_until(lambda sent=sent: all(scene.client.AsyncResult(each).ready() for each in sent), what="the results")
        assert worker.stop() == 0
        expected |= sent

    for source in released(RELEASES[-1], scene.folder), REPOSITORY:
        words = [sys.executable, "-m", "greenworker", "history", "--json", "--limit", "100", "-C", "client.ini"]
        environ = {**environment(scene.folder, {}), "PYTHONPATH": str(source)}
        printed = subprocess.check_output(words, cwd=scene.folder, env=environ, timeout=90)
        assert sorted((each["id"], each["state"]) for each in json.loads(printed)["runs"]) == sorted(expected.items())
