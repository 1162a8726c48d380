"""Shutdown of a real worker: what runs ends or goes back, what waits goes back at once, and the process always ends."""

from __future__ import annotations

import dataclasses
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from greenworker.broker.amqp.source import STOP_TIMEOUT
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK
from greenworker.worker.shutdown import HANG_TIMEOUT
from tests.support.polling import wait_until
from tests.support.rabbitmq import free_port
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

full = pytest.mark.full
CELLS = [
    ("gevent", "rabbitmq"),
    ("threads", "sqlite"),
    ("eventlet", "rabbitmq"),
    pytest.param("gevent", "sqlite", marks=full),
    pytest.param("threads", "rabbitmq", marks=full),
    pytest.param("eventlet", "sqlite", marks=full),
]
FULL_BUT_GEVENT = ["gevent", pytest.param("eventlet", marks=full), pytest.param("threads", marks=full)]
GREEN_CELLS = [("gevent", "rabbitmq"), ("eventlet", "sqlite")]


def worker_settings(pool: str, **more: object) -> dict[str, object]:
    return {"pool": pool, "concurrency": 2, "prefetch_multiplier": 10, **more}


def begun(scene: Scene, count: int) -> None:
    wait_until(lambda: len(scene.ids("begin")) >= count, what=f"{count} tasks running, got {scene.ids('begin')}")


def stop_then_open(worker: Worker, gate: Path) -> int:
    """Exit code of a worker whose held tasks end when it has been told to stop, not before."""
    worker.send(signal.SIGTERM)
    worker.wait_for_line("Received SIGTERM")
    gate.touch()
    return worker.wait()


def timed_stop(worker: Worker, signum: signal.Signals = signal.SIGTERM) -> tuple[int, float]:
    """Exit code, and the seconds it took."""
    began = time.monotonic()
    return worker.stop(signum), time.monotonic() - began


@pytest.mark.parametrize(("pool", "broker"), CELLS)
def test_warm_shutdown_finishes_what_runs_and_gives_the_rest_back_at_once(
    pool: str, broker: str, open_scene: OpenScene, tmp_path: Path
) -> None:
    there = open_scene(broker, worker=worker_settings(pool))
    gate = tmp_path / "gate"
    with there.worker() as worker:
        there.send("held", str(gate), count=2)
        begun(there, 2)
        there.send("work", 0.0, count=6)
        there.send("work", 0.0, countdown=60)
        wait_until(lambda: there.waiting() == 0, what="all prefetched")
        worker.send(signal.SIGTERM)
        wait_until(lambda: there.waiting() == 7, what="6 prefetched messages and the one with an ETA back")
        gate.touch()
        assert worker.wait() == EXIT_OK
    assert len(there.ids("end")) == 2
    assert there.waiting() == 7, "running tasks were acked, nothing else was"


def test_solo_finishes_its_task_then_gives_the_rest_back(open_scene: OpenScene, tmp_path: Path) -> None:
    there = open_scene("sqlite", worker=worker_settings("solo"))
    gate = tmp_path / "gate"
    with there.worker() as worker:
        there.send("held", str(gate), count=4)
        begun(there, 1)
        assert stop_then_open(worker, gate) == EXIT_OK
    assert (len(there.ids("end")), there.waiting()) == (1, 3)


def test_what_comes_in_the_last_turn_is_not_parked_twice(open_scene: OpenScene, tmp_path: Path) -> None:
    """solo: the loop stands still while the last task runs, so that all of them come when it has ended."""
    there = open_scene("rabbitmq", worker=worker_settings("solo", prefetch_multiplier=100))
    gate = tmp_path / "gate"
    there.send("work", 0.0, countdown=7200)  # parked by the client, whose topology the worker finds
    with there.worker() as worker:
        there.send("held", str(gate))
        begun(there, 1)
        messages = [there.client.message("tests.work", (0.0,), {}, {"countdown": 7200}) for _ in range(20)]
        outgoing = [dataclasses.replace(there.client.outgoing(message), delay=0.0) for message in messages]
        there.client.publisher.publish(outgoing)  # as Celery's clients do where the queue is a classic one
        assert stop_then_open(worker, gate) == EXIT_OK
    assert there.waiting() + there.waiting("celery_delayed_12") == 21


@pytest.mark.timing
@pytest.mark.parametrize(("pool", "broker"), GREEN_CELLS)
def test_what_outlives_the_timeout_is_cancelled_and_put_back(pool: str, broker: str, open_scene: OpenScene) -> None:
    there = open_scene(broker, worker=worker_settings(pool, shutdown_timeout="0.5s"))
    with there.worker() as worker:
        ids = there.send("tidy", 30.0, count=2)
        begun(there, 2)
        code, took = timed_stop(worker)
        assert code == EXIT_PUT_BACK
        assert 0.5 <= took < 0.5 + 2.0
    assert sorted(there.ids("cleaned")) == sorted(ids), "the bodies could clean up"
    assert there.waiting() == 2
    with there.worker("next") as following:
        begun(there, 4)
        following.stop(signal.SIGQUIT)
    assert sorted(there.ids("begin")) == sorted(ids * 2)
    assert {line["retries"] for line in there.journal.lines()} == {0}, "being put back is no retry"


@pytest.mark.parametrize(
    ("signals", "cold"),
    [
        ((signal.SIGINT,), False),
        ((signal.SIGTERM, signal.SIGTERM), False),
        ((signal.SIGINT, signal.SIGINT), True),
        ((signal.SIGTERM, signal.SIGQUIT), True),
        ((signal.SIGQUIT,), True),
    ],
    ids=lambda value: "+".join(each.name for each in value) if isinstance(value, tuple) else None,
)
def test_signals(signals: tuple[signal.Signals, ...], cold: bool, open_scene: OpenScene, tmp_path: Path) -> None:
    there = open_scene("sqlite", worker=worker_settings("gevent"))
    gate = tmp_path / "gate"
    with there.worker() as worker:
        there.send("held", str(gate))
        begun(there, 1)
        for number, signum in enumerate(signals, 1):
            worker.send(signum)
            worker.wait_for_line(f"Received {signum.name}", count=signals[:number].count(signum))
        if not cold:
            gate.touch()
        assert worker.wait() == (EXIT_PUT_BACK if cold else EXIT_OK)
    assert (len(there.ids("end")), there.waiting()) == ((0, 1) if cold else (1, 0))


@pytest.mark.timing
@pytest.mark.parametrize(
    "pool", ["gevent", pytest.param("eventlet", marks=full), pytest.param("threads", marks=pytest.mark.full)]
)
def test_task_that_swallows_its_interruption(pool: str, open_scene: OpenScene) -> None:
    """threads: row ``put_back=False`` of the capability table: not interrupted, but its message goes back."""
    there = open_scene("sqlite", worker=worker_settings(pool, shutdown_timeout="0.5s"))
    with there.worker() as worker:
        there.send("stubborn", count=2)
        begun(there, 2)
        code, took = timed_stop(worker)
    assert (code, there.waiting()) == (EXIT_PUT_BACK, 2), worker.output
    assert took < 0.5 + 5.0


@pytest.mark.timing
@pytest.mark.parametrize("pool", ["gevent", "eventlet", "threads", pytest.param("solo", marks=full)])
def test_task_that_never_yields(pool: str, open_scene: OpenScene) -> None:
    """solo: nothing but the guardian's native thread can run."""
    there = open_scene("sqlite", worker=worker_settings(pool, shutdown_timeout="0.5s"), broker={"lease_timeout": "2s"})
    with there.worker() as worker:
        there.send("spin")
        begun(there, 1)
        code, took = timed_stop(worker)
    assert code == EXIT_PUT_BACK
    if pool == "solo":
        assert took < 0.5 + HANG_TIMEOUT + 1.0
        assert "hard_tasks.py" in worker.output.partition("terminating the process")[2], (
            "it says where the process is stuck"
        )
        return
    assert took < 0.5 + 5.0
    assert there.waiting() == 1


@pytest.mark.parametrize(
    ("pool", "broker"), [("gevent", "rabbitmq"), pytest.param("threads", "sqlite", marks=pytest.mark.full)]
)
def test_quiet_and_on_again(pool: str, broker: str, open_scene: OpenScene, tmp_path: Path) -> None:
    """TSTP: what runs goes on, what waits goes back, nothing new comes. CONT: work again."""
    there = open_scene(broker, worker=worker_settings(pool))
    gate = tmp_path / "gate"
    with there.worker() as worker:
        there.send("held", str(gate), count=2)
        begun(there, 2)
        there.send("work", 0.0, count=3)
        there.send("work", 0.0, countdown=60)
        wait_until(lambda: there.waiting() == 0, what="all prefetched")
        worker.send(signal.SIGTSTP)
        worker.wait_for_line("Quiet: accepting no new work until SIGCONT; 2 running task")
        there.send("work", 0.0, count=2)
        gate.touch()
        wait_until(lambda: len(there.ids("end")) == 2, what="what ran has ended")
        wait_until(lambda: there.waiting() == 6, what="all the others on the broker", state=there.waiting)
        worker.send(signal.SIGCONT)
        wait_until(lambda: len(there.ids("end")) == 7, what="all but the one with an ETA have run")
        worker.send(signal.SIGTSTP)
        worker.wait_for_line("Quiet", count=2)
        assert worker.stop() == EXIT_OK
    assert len(there.ids("begin")) == 7


def test_quiet_that_is_over_when_the_loop_hears_of_it(open_scene: OpenScene, tmp_path: Path) -> None:
    """solo: a task that outlasts both signals. Whoever reads the log last must not take the worker for quiet."""
    there = open_scene("sqlite", worker=worker_settings("solo"))
    gate = tmp_path / "gate"
    with there.worker() as worker:
        there.send("held", str(gate))
        begun(there, 1)
        worker.send(signal.SIGTSTP)
        worker.wait_for_line("Received SIGTSTP")
        worker.send(signal.SIGCONT)
        worker.wait_for_line("Accepting new work again")
        gate.touch()
        there.send("work", 0.0)
        wait_until(lambda: len(there.ids("end")) == 2, what="it takes work")
        assert worker.stop() == EXIT_OK
    assert "Quiet" not in worker.output


@pytest.mark.timing
def test_thread_left_by_a_task_does_not_keep_the_process(open_scene: OpenScene) -> None:
    there = open_scene("sqlite", worker=worker_settings("threads"))
    with there.worker() as worker:
        there.send("leaves_thread")
        wait_until(lambda: there.ids("end"), what="the task")
        code, took = timed_stop(worker)
    assert code == EXIT_OK
    assert took < 8.0


@pytest.mark.parametrize("pool", ["gevent", pytest.param("threads", marks=pytest.mark.full)])
def test_early_acked_task_that_is_interrupted_is_said_to_be_lost(pool: str, open_scene: OpenScene) -> None:
    there = open_scene("sqlite", results=True, worker=worker_settings(pool, shutdown_timeout="0.3s"))
    with there.worker() as worker:
        (task_id,) = there.send("early", 30.0)
        begun(there, 1)
        assert worker.stop() == EXIT_PUT_BACK
    result = there.client.AsyncResult(task_id)
    assert result.state == "FAILURE"
    assert "TaskLostError" in repr(result.result)
    assert f"tests.early[{task_id}] was acked when it started" in worker.output
    assert there.waiting() == 0


# --- no connection ------------------------------------------------------------------------------------------------


@pytest.mark.timing
@pytest.mark.parametrize("pool", ["gevent", pytest.param("threads", marks=pytest.mark.full)])
def test_while_connecting_to_a_dead_broker(pool: str, open_scene: OpenScene) -> None:
    url = f"amqp://guest:guest@127.0.0.1:{free_port()}//"
    worker = open_scene(url=url, worker=worker_settings(pool)).worker()
    worker.launch()
    try:
        worker.wait_for_line("Cannot connect", count=2)
        code, took = timed_stop(worker)
    finally:
        worker.kill()
    assert code == EXIT_OK, worker.output
    assert took < 2.0


@pytest.mark.parametrize("pool", FULL_BUT_GEVENT)
def test_while_reconnecting_running_tasks_still_end(pool: str, open_scene: OpenScene) -> None:
    there = open_scene("rabbitmq", worker=worker_settings(pool))
    proxy = there.proxy()
    with there.worker(broker={"url": there.through(proxy)}) as worker:
        there.send("work", 2.0)
        begun(there, 1)
        proxy.refuse()
        proxy.cut()
        worker.wait_for_line("Cannot connect")
        assert worker.stop() == EXIT_OK
    assert len(there.ids("end")) == 1
    wait_until(lambda: there.waiting() == 1, what="its ack was lost with the connection")


@pytest.mark.timing
@pytest.mark.parametrize("pool", FULL_BUT_GEVENT)
def test_on_a_frozen_connection(pool: str, open_scene: OpenScene) -> None:
    there = open_scene("rabbitmq", worker=worker_settings(pool, shutdown_timeout="1s"))
    proxy = there.proxy()
    with there.worker(broker={"url": there.through(proxy)}) as worker:
        there.send("work", 0.5)
        begun(there, 1)
        proxy.freeze()
        code, took = timed_stop(worker)
    assert code == EXIT_OK, "the task has ended; that its ack did not arrive, nobody could know"
    assert took < STOP_TIMEOUT + 2.0


# --- at any moment of the start -----------------------------------------------------------------------------------


@pytest.mark.timing
@pytest.mark.parametrize(
    "signum",
    [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.full), pytest.param(signal.SIGQUIT, marks=full)],
)
@pytest.mark.parametrize("pool", ["gevent", pytest.param("threads", marks=full)])
def test_signal_while_it_starts(pool: str, signum: signal.Signals, open_scene: OpenScene) -> None:
    there = open_scene(worker=worker_settings(pool))
    # Before the handlers are there it is the signal's default; with INT, before our first line, whatever the
    # interpreter makes of its KeyboardInterrupt.
    expected = {EXIT_OK, -signum} | ({1, 130} if signum is signal.SIGINT else set())

    def stopped_after(delay: float) -> None:
        worker = there.worker(f"after-{delay}")
        worker.launch()
        time.sleep(delay)  # the moment is what is tested: there is no event to wait for
        try:
            code, took = timed_stop(worker, signum)
        finally:
            worker.kill()
        assert code in expected, f"after {delay} s: {code}\n{worker.output}"
        assert took < 5.0

    with ThreadPoolExecutor(4) as side_by_side:
        list(side_by_side.map(stopped_after, (0.01, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.8)))
