"""Shutdown of a real worker: running tasks finish or are requeued, waiting ones are requeued, and it always exits."""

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
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.servers.rabbitmq import free_port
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
    """Send SIGTERM, release the held tasks once the worker has received it, and return the exit code."""
    worker.send(signal.SIGTERM)
    worker.wait_for_line("Received SIGTERM")
    gate.touch()
    return worker.wait()


def timed_stop(worker: Worker, signum: signal.Signals = signal.SIGTERM) -> tuple[int, float]:
    """Stop the worker, and return its exit code and the seconds that took."""
    began = time.monotonic()
    return worker.stop(signum), time.monotonic() - began


@pytest.mark.quick_cases("gevent")
@pytest.mark.parametrize(("pool", "broker"), CELLS)
def test_warm_shutdown_finishes_running_tasks_and_requeues_others_at_once(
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


@pytest.mark.full
def test_solo_finishes_its_task_then_requeues_others(open_scene: OpenScene, tmp_path: Path) -> None:
    there = open_scene("sqlite", worker=worker_settings("solo"))
    gate = tmp_path / "gate"
    with there.worker() as worker:
        there.send("held", str(gate), count=4)
        begun(there, 1)
        assert stop_then_open(worker, gate) == EXIT_OK
    assert (len(there.ids("end")), there.waiting()) == (1, 3)


@pytest.mark.full
def test_eta_messages_received_in_last_iteration_are_not_parked_twice(open_scene: OpenScene, tmp_path: Path) -> None:
    """With solo, the loop is blocked while the last task runs, so all the messages arrive when it finishes."""
    there = open_scene("rabbitmq", worker=worker_settings("solo", prefetch_multiplier=100))
    gate = tmp_path / "gate"
    there.send("work", 0.0, countdown=7200)  # parked by the client, so the worker finds its delay topology
    with there.worker() as worker:
        there.send("held", str(gate))
        begun(there, 1)
        messages = [there.client.message("tests.work", (0.0,), {}, {"countdown": 7200}) for _ in range(20)]
        outgoing = [dataclasses.replace(there.client.outgoing(message), delay=0.0) for message in messages]
        there.client.publisher.publish(outgoing)  # as Celery's clients do for a classic queue
        assert stop_then_open(worker, gate) == EXIT_OK
    assert there.waiting() + there.waiting("celery_delayed_12") == 21


@pytest.mark.parametrize(("pool", "broker"), GREEN_CELLS)
def test_tasks_exceeding_shutdown_timeout_are_cancelled_and_requeued(
    pool: str, broker: str, open_scene: OpenScene
) -> None:
    there = open_scene(broker, worker=worker_settings(pool, shutdown_timeout="0.5s"))
    with there.worker() as worker:
        ids = there.send("tidy", 30.0, count=2)
        begun(there, 2)
        code, took = timed_stop(worker)
        assert code == EXIT_PUT_BACK
        assert took >= 0.5
        speed.at_most(took, 0.5 + 2.0, "seconds to stop")
    assert sorted(there.ids("cleaned")) == sorted(ids), "the bodies could clean up"
    assert there.waiting() == 2
    with there.worker("next") as following:
        begun(there, 4)
        following.stop(signal.SIGQUIT)
    assert sorted(there.ids("begin")) == sorted(ids * 2)
    assert {line["retries"] for line in there.journal.lines()} == {0}, "being put back is no retry"


@pytest.mark.quick_cases("SIGTERM+SIGTERM", "SIGINT+SIGINT")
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
def test_signal_sequence_selects_warm_or_cold_shutdown(
    signals: tuple[signal.Signals, ...], cold: bool, open_scene: OpenScene, tmp_path: Path
) -> None:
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


@pytest.mark.parametrize(
    "pool", ["gevent", pytest.param("eventlet", marks=full), pytest.param("threads", marks=pytest.mark.full)]
)
def test_task_that_swallows_its_interruption_is_requeued(pool: str, open_scene: OpenScene) -> None:
    """The ``threads`` pool cannot interrupt a task (see the capability table), but still requeues its message."""
    there = open_scene("sqlite", worker=worker_settings(pool, shutdown_timeout="0.5s"))
    with there.worker() as worker:
        there.send("stubborn", count=2)
        begun(there, 2)
        code, took = timed_stop(worker)
    assert (code, there.waiting()) == (EXIT_PUT_BACK, 2), worker.output
    speed.at_most(took, 0.5 + 5.0, "seconds to stop")


@pytest.mark.every_environment
@pytest.mark.quick_cases("gevent")
@pytest.mark.parametrize("pool", ["gevent", "eventlet", "threads", pytest.param("solo", marks=full)])
def test_task_that_never_yields_does_not_prevent_shutdown(pool: str, open_scene: OpenScene) -> None:
    """With solo, only the guardian's native thread can run."""
    there = open_scene("sqlite", worker=worker_settings(pool, shutdown_timeout="0.5s"), broker={"lease_timeout": "2s"})
    with there.worker() as worker:
        there.send("spin")
        begun(there, 1)
        code, took = timed_stop(worker)
    assert code == EXIT_PUT_BACK
    if pool == "solo":
        speed.at_most(took, 0.5 + HANG_TIMEOUT + 1.0, "seconds to stop")
        assert "hard_tasks.py" in worker.output.partition("terminating the process")[2], (
            "it says where the process is stuck"
        )
        return
    speed.at_most(took, 0.5 + 5.0, "seconds to stop")
    assert there.waiting() == 1


@pytest.mark.parametrize(
    ("pool", "broker"), [("gevent", "rabbitmq"), pytest.param("threads", "sqlite", marks=pytest.mark.full)]
)
def test_tstp_stops_consuming_and_cont_resumes(pool: str, broker: str, open_scene: OpenScene, tmp_path: Path) -> None:
    """After TSTP, running tasks continue, waiting ones are requeued, and no new ones start until CONT."""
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


@pytest.mark.full
def test_quiet_mode_cancelled_before_loop_handles_it_is_not_logged(open_scene: OpenScene, tmp_path: Path) -> None:
    """With solo, a task outlasts both signals. The log must not end by saying that the worker is quiet."""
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


@pytest.mark.full
def test_thread_left_by_a_task_does_not_keep_the_process(open_scene: OpenScene) -> None:
    there = open_scene("sqlite", worker=worker_settings("threads"))
    with there.worker() as worker:
        there.send("leaves_thread")
        wait_until(lambda: there.ids("end"), what="the task")
        code, took = timed_stop(worker)
    assert code == EXIT_OK
    speed.at_most(took, 8.0, "seconds to stop")


@pytest.mark.parametrize("pool", ["gevent", pytest.param("threads", marks=pytest.mark.full)])
def test_interrupted_early_acked_task_is_reported_as_lost(pool: str, open_scene: OpenScene) -> None:
    there = open_scene("sqlite", results=True, worker=worker_settings(pool, shutdown_timeout="0.3s"))
    with there.worker() as worker:
        (task_id,) = there.send("early", 30.0)
        begun(there, 1)
        assert worker.stop() == EXIT_PUT_BACK
    result = there.client.AsyncResult(task_id)
    assert result.state == "FAILURE"
    assert "TaskLostError" in repr(result.result)
    assert f"tests.early[{task_id}] was acked when it started" in worker.output
    assert "Stopped; 0 running task(s) requeued, and 1 lost because they were acked early" in worker.output
    assert there.waiting() == 0


# --- no connection ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pool", ["gevent", pytest.param("threads", marks=pytest.mark.full)])
def test_shutdown_while_connecting_to_dead_broker_is_prompt(pool: str, open_scene: OpenScene) -> None:
    url = f"amqp://guest:guest@127.0.0.1:{free_port()}//"
    worker = open_scene(url=url, worker=worker_settings(pool)).worker()
    worker.launch()
    try:
        worker.wait_for_line("Cannot connect", count=2)
        code, took = timed_stop(worker)
    finally:
        worker.kill()
    assert code == EXIT_OK, worker.output
    speed.at_most(took, 2.0, "seconds to stop")


@pytest.mark.parametrize("pool", FULL_BUT_GEVENT)
def test_shutdown_while_reconnecting_finishes_running_tasks(pool: str, open_scene: OpenScene) -> None:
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


@pytest.mark.full
@pytest.mark.parametrize("pool", FULL_BUT_GEVENT)
def test_shutdown_on_frozen_connection_ends_in_time(pool: str, open_scene: OpenScene) -> None:
    there = open_scene("rabbitmq", worker=worker_settings(pool, shutdown_timeout="1s"))
    proxy = there.proxy()
    with there.worker(broker={"url": there.through(proxy)}) as worker:
        gate = there.folder / "gate"
        there.send("held", str(gate))
        begun(there, 1)
        proxy.freeze()
        gate.touch()
        wait_until(lambda: there.ids("end"), what="the task")
        code, took = timed_stop(worker)
    assert code == EXIT_OK, "the task has ended; that its ack did not arrive, nobody could know"
    speed.at_most(took, STOP_TIMEOUT + 2.0, "seconds to stop")


# --- during startup -----------------------------------------------------------------------------------------------


@pytest.mark.environment("signum")
@pytest.mark.full
@pytest.mark.parametrize(
    "signum",
    [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT],
)
@pytest.mark.parametrize("pool", ["gevent", "threads"])
def test_signal_at_any_point_of_startup_stops_worker(pool: str, signum: signal.Signals, open_scene: OpenScene) -> None:
    there = open_scene(worker=worker_settings(pool))
    # Until the handlers are installed, the signal has its default action. For INT before our first line runs, the
    # interpreter decides what becomes of the KeyboardInterrupt.
    expected = {EXIT_OK, -signum} | ({1, 130} if signum is signal.SIGINT else set())

    def stopped_after(delay: float) -> None:
        worker = there.worker(f"after-{delay}")
        worker.launch()
        time.sleep(delay)  # the timing is what is tested, so there is no event to wait for
        try:
            code, took = timed_stop(worker, signum)
        finally:
            worker.kill()
        assert code in expected, f"after {delay} s: {code}\n{worker.output}"
        speed.at_most(took, 5.0, "seconds to stop")

    with ThreadPoolExecutor(4) as side_by_side:
        list(side_by_side.map(stopped_after, (0.01, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.8)))
