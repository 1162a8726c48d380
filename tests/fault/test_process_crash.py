"""After a process crash, early-acked tasks fail and never run twice, and late-acked ones are redelivered at once."""

from __future__ import annotations

import os
import re
import shutil
import signal
import stat
from pathlib import Path

import pytest
from celery import chord
from celery.exceptions import ChordError
from celery.exceptions import WorkerLostError as CeleryWorkerLostError

from greenworker.errors import WorkerLostError
from greenworker.execution.inflight import BODY_RETURNED, InflightFile
from greenworker.worker.recovery import MAX_REPORTS
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene, Scene, counted, port_of
from tests.support.worker import Worker

APP = "tests.support.task_modules.crash_tasks:app"
LONG = 600.0  # seconds; longer than any test
SETTINGS = {"worker": {"shutdown_timeout": "0.1s"}, "broker": {"lease_timeout": "10m"}}


def inflight_files(scene: Scene) -> list[Path]:
    return list((scene.folder / "state").glob("*.inflight"))


def run_until_crash(worker: Worker) -> None:
    worker.launch()
    try:
        assert worker.wait() == -signal.SIGKILL, worker.output
    finally:
        worker.kill()


@pytest.mark.quick_cases("sqlite")
@pytest.mark.parametrize(
    ("broker", "pool"),
    [
        *((broker, "gevent") for broker in BROKERS),
        pytest.param("quorum", "gevent", marks=pytest.mark.full),
        pytest.param("redis", "eventlet", marks=pytest.mark.full),
    ],
)
def test_the_next_start_accounts_for_every_task(open_scene: OpenScene, broker: str, pool: str) -> None:
    scene = open_scene(broker, app=APP, results=True, **SETTINGS)
    (late,) = scene.send("late", LONG)
    running = scene.send("tracked", LONG, count=3, link_error={"task": "tests.errback"})
    (crash,) = scene.send("crash")
    behind = scene.send("early", 0, count=10)
    run_until_crash(scene.worker(worker={"pool": pool}))
    assert [stat.S_IMODE(file.stat().st_mode) for file in inflight_files(scene)] == [0o600]

    with scene.worker(worker={"pool": pool}) as worker:
        for task_id in (*running, crash):
            assert isinstance(scene.outcome(task_id), WorkerLostError)
            worker.wait_for_line(rf"\[{task_id}\] is lost")
        wait_until(lambda: len(scene.ids("errback")) >= len(running), what="the errbacks", state=scene.journal.lines)
        lost = [task_id for task_id in behind if scene.outcome(task_id) is not None]
        # RabbitMQ may deliver them in a separate batch, whose ack is then in flight at the crash.
        assert not lost or broker in {"rabbitmq", "quorum"}, "they were acked, but had not started"
        scene.wait_notes(2, late)
        scene.run("early", 0)
    assert sorted(scene.ids("errback")) == sorted(running)
    assert counted(scene.ids("begin")) == {late: 2}
    assert not inflight_files(scene)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["threads", pytest.param("solo", marks=pytest.mark.full)])
def test_other_pools_run_an_early_acked_task_at_most_once(open_scene: OpenScene, pool: str) -> None:
    scene = open_scene("redis", app=APP, results=True, worker={"pool": pool, "concurrency": 1})
    (done,) = scene.send("early", 0, ignore_result=True)
    (crash,) = scene.send("crash")
    run_until_crash(scene.worker())
    with scene.worker() as worker:
        assert isinstance(scene.outcome(crash), WorkerLostError)
        last = scene.call("early", 0)
        last.get(timeout=20)
    assert scene.ids("begin") == [done, crash, last.id]
    assert done not in worker.output


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", pytest.param("rabbitmq", marks=pytest.mark.full)])
def test_a_celery_project_fails_its_chords_and_calls_its_errbacks(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, app=APP, results="redis")
    client = scene.new_celery(task_queues=None)
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, **scene.journal.environ}
    with Worker(scene.folder, app=APP, ini=BEGIN_GREEN, environ=environ, arguments=["--processes", "1", "-c", "10"]):
        plain = client.send_task("tests.early", [LONG])
        traced = client.send_task("tests.tracked", [LONG], link_error=client.signature("tests.errback"))
        header = [client.signature("tests.early", [seconds]) for seconds in (0, LONG)]
        body = chord(header, app=client)(client.signature("tests.early"))
        wait_until(lambda: len(scene.ids("begin")) == 4 and body.parent.results[0].ready(), 30.0)
        crash = client.send_task("tests.crash")
        for result in (plain, traced, crash):
            assert isinstance(result.get(timeout=30, propagate=False), CeleryWorkerLostError)
        with pytest.raises(ChordError, match="WorkerLostError"):
            client.AsyncResult(body.id).get(timeout=20)
        assert scene.wait_notes(2, traced.id)[1]["error"] == "WorkerLostError"
        assert body.parent.results[0].state == "SUCCESS"
    assert not counted(scene.ids("begin"))


@pytest.mark.parametrize("broker", ["redis", pytest.param("sqlite", marks=pytest.mark.full)])
def test_the_supervisor_has_a_surviving_worker_release_the_messages(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, app=APP, **SETTINGS)
    with scene.worker(worker={"processes": 2}) as supervisor:
        supervisor.wait_for_line("all 2 worker processes are ready", 30.0)
        (scene.folder / "no-more-workers").touch()
        (late,) = scene.send("late", LONG)
        (first,) = scene.wait_notes(1, late)
        os.kill(first["pid"], signal.SIGKILL)
        assert scene.wait_notes(2, late)[1]["pid"] != first["pid"]


@pytest.mark.full
def test_a_result_that_was_stored_before_the_crash_is_kept(open_scene: OpenScene) -> None:
    scene = open_scene("redis", app=APP, results="redis")
    (crash,) = scene.send("crash")
    run_until_crash(scene.worker())
    scene.celery.backend.mark_as_done(crash, 42)
    with scene.worker() as worker:
        worker.wait_for_line(rf"\[{crash}\] has a stored result after all")
    assert scene.outcome(crash) == 42
    assert not inflight_files(scene)


@pytest.mark.full
@pytest.mark.parametrize(
    ("project", "flags", "signum"),
    [
        ("celery", [], signal.SIGQUIT),
        ("celery", ["--isolation", "green"], signal.SIGKILL),
        ("native", [], signal.SIGQUIT),
    ],
    ids=["child", "green", "native"],
)
def test_a_success_that_was_never_stored_calls_no_errback(open_scene: OpenScene, project, flags, signum) -> None:
    scene = open_scene("redis", app=APP, results="redis")
    client = scene.new_celery(task_queues=None)
    proxy = scene.proxy()
    backend = scene.results_url.replace(f":{port_of(scene.results_url)}/", f":{proxy.port}/")
    environ = {"BROKER": scene.url, "BACKEND": backend}
    if project == "native":
        environ = {"GREENWORKER_BROKER_URL": scene.url, "GREENWORKER_RESULTS_URL": backend}
    environ.update(scene.journal.environ)
    first, second = (Worker(scene.folder, app=APP, environ=environ, arguments=["-l", "info", *flags]) for _ in range(2))
    paid = client.send_task("tests.wait_for_file", ["go"], link_error=client.signature("tests.errback"))
    first.launch()
    try:
        scene.wait_notes(1, paid.id, timeout=60)
        proxy.refuse()
        proxy.cut()
        (scene.folder / "go").touch()
        first.wait_for_line(rf"\[{paid.id}\] succeeded")
        first.wait_for_line("not stored yet")
        first.stop(signum)
    finally:
        first.kill()
    proxy.refuse(False)
    with second:
        error = paid.get(timeout=30, propagate=False)
        client.send_task("tests.early", [0]).get(timeout=30)
    assert not scene.ids("errback")
    assert isinstance(error, CeleryWorkerLostError)
    assert "task succeeded" in str(error)
    assert signum == signal.SIGKILL or "0 running task(s) requeued, and 1 finished, but" in first.output
    assert not list(scene.folder.rglob("*.inflight"))


@pytest.mark.full
@pytest.mark.parametrize("flags", [[], ["--isolation", "green"]], ids=["child", "green"])
def test_a_cold_shutdown_does_not_call_a_success_lost(open_scene: OpenScene, flags: list[str]) -> None:
    scene = open_scene("redis", app=APP, results="redis")
    (scene.folder / "hang-after-success").touch()
    (worker,) = scene.start("worker", environ={"BROKER": scene.url, "BACKEND": scene.results_url}, arguments=flags)
    done = scene.call("early", 0)
    wait_until(lambda: scene.ids("success"), 30.0, "the success")
    scene.wait_notes(1, scene.call("wait_for_file", "never"))
    worker.stop(signal.SIGQUIT)
    assert "0 running task(s) requeued, and 1 lost because they were acked early, and 1 finished" in worker.output
    assert done.state == "SUCCESS"


def inflight_states(scene: Scene) -> list[int]:
    """Return the states in a running worker's in-flight file, which is locked and therefore read from a copy."""
    states = []
    for path in list(scene.folder.rglob("*.inflight")):
        file = InflightFile(Path(shutil.copy(path, scene.folder / "copy.of.it")))
        for entry, state, _ in file.entries():
            states.append(state)
            entry.remove()
        file.close()
    return states


@pytest.mark.full
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGQUIT], ids=["kill", "quit"])
@pytest.mark.parametrize(
    ("project", "flags"),
    [("celery", []), ("celery", ["--isolation", "green"]), ("native", [])],
    ids=["child", "green", "native"],
)
@pytest.mark.parametrize("workflow", ["chain", "chord"])
def test_a_success_whose_next_step_was_never_sent_calls_no_errback(
    open_scene: OpenScene, project: str, flags: list[str], signum: signal.Signals, workflow: str
) -> None:
    scene = open_scene("redis", app=APP, results="redis")
    client = scene.new_celery(task_queues=None)
    proxy = scene.proxy()
    environ = {"BROKER": scene.through(proxy), "BACKEND": scene.results_url}
    if project == "native":
        environ = {"GREENWORKER_BROKER_URL": scene.through(proxy), "GREENWORKER_RESULTS_URL": scene.results_url}
    environ.update(scene.journal.environ)
    first, second = (Worker(scene.folder, app=APP, environ=environ, arguments=flags) for _ in range(2))
    charge = client.signature("tests.wait_for_file", ["go"], task_id="charge")
    ship = client.signature("tests.ship")
    errback = client.signature("tests.errback")
    if workflow == "chain":
        shipped = (charge | ship).on_error(errback).delay()
    else:
        shipped = chord([charge], ship.on_error(errback), app=client).delay()
    (scene.folder / "exit-slowly").touch()
    first.launch()
    try:
        scene.wait_notes(1, "charge", timeout=60)
        proxy.refuse()
        proxy.cut()
        (scene.folder / "go").touch()
        wait_until(lambda: BODY_RETURNED in inflight_states(scene), 30.0, "the note of the success")
        first.stop(signum)
    finally:
        first.kill()
    assert not scene.ids("errback")
    assert "lost because" not in first.output
    (scene.folder / "exit-slowly").unlink()
    proxy.refuse(False)
    with second:
        client.send_task("tests.early", [0]).get(timeout=30)
        report = rf"\[charge\] succeeded, but .* may not have been sent: tests.ship\[{shipped.id}\]"
        wait_until(lambda: re.search(report, first.output + second.output), 30.0, "the report")
    assert not scene.ids("errback")
    if workflow == "chain":
        assert not scene.ids("ship")
    else:  # the next worker sends the body if the part's result was stored
        assert len(scene.ids("ship")) <= 1
    assert not list(scene.folder.rglob("*.inflight"))


@pytest.mark.full
def test_an_errback_that_crashes_the_process_is_given_up(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", app=APP, results=True)
    (crash,) = scene.send("crash", link_error={"task": "tests.crashing_errback"})
    for _ in range(1 + MAX_REPORTS):
        run_until_crash(scene.worker())
    with scene.worker() as worker:
        worker.wait_for_line(rf"\[{crash}\]: its failure cannot be stored")
    assert not inflight_files(scene)


@pytest.mark.quick_cases("rabbitmq")
@pytest.mark.parametrize(
    ("broker", "pool"),
    [("redis", "gevent"), ("rabbitmq", "gevent"), pytest.param("redis", "solo", marks=pytest.mark.full)],
)
def test_early_acked_tasks_run_once_while_the_connection_is_cut(open_scene: OpenScene, broker: str, pool: str) -> None:
    scene = open_scene(broker, app=APP, worker={"pool": pool, "concurrency": 4})
    proxy = scene.proxy()
    sent = scene.send("early", 0.005, count=300)
    with scene.worker(broker={"url": scene.through(proxy), "reconnect_delay": "0.05s"}):
        for count in (20, 100, 180):
            wait_until(lambda count=count: len(scene.ids("begin")) >= count, 30.0)
            proxy.cut()
        wait_until(lambda: set(scene.ids("begin")) == set(sent), 30.0)
    assert not counted(scene.ids("begin"))
    assert not inflight_files(scene)
