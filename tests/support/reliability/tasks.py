"""Guarantees about tasks that harm others. Each function tests the row of the same name in the reliability table."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from typing import Any

from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, TimeLimitExceeded, WorkerLostError
from greenworker.settings.state import STARTS_FILE
from tests.support import speed
from tests.support.broker.dead_letters import wait_dead_letters
from tests.support.polling import wait_until
from tests.support.reliability.trial import Figures, Trial, block_all
from tests.support.scene import Scene
from tests.support.worker import Worker

MAX_DEATHS = 6
LIMIT = 0.5  # seconds


def deadly_task(trial: Trial) -> Figures:
    return _crash_until_dead_lettered(trial)


def deadly_task_on_other_nodes(trial: Trial) -> Figures:
    return _crash_until_dead_lettered(trial, between=lambda scene: (scene.folder / "state" / STARTS_FILE).unlink(True))


def _crash_until_dead_lettered(trial: Trial, between: Callable[[Scene], None] = lambda scene: None) -> Figures:
    """Restart the worker until the deadly task is dead-lettered. ``between`` is called after each crash."""
    count = trial.pick(4, 400)
    scene = trial.begin(results=True, worker={"concurrency": 500}, broker={"lease_timeout": "1s"})
    worker = trial.worker().start()
    neighbours = trial.send(0.5, count // 2)
    (deadly,) = scene.send("kills")
    neighbours += trial.send(0.5, count // 2)

    def is_done() -> bool:
        # A neighbor that had ended before a crash, but was not acked yet, is delivered again.
        is_held = trial.broker in {"redis", "postgresql"} and scene.held()
        return _outcome(scene, deadly, 0.0) and _ended(trial, neighbours) and not (is_held or scene.waiting())

    deaths = 0
    while not _survives(worker, is_done):
        deaths += 1
        assert deaths < MAX_DEATHS, f"not done after {deaths} deaths"
        between(scene)
        worker.launch()
    error = _outcome(scene, deadly)
    (letter,) = wait_dead_letters(scene.url, 1)
    assert letter.headers["id"] == deadly
    assert letter.headers["x-greenworker-kind"] == "crashed"
    tries = letter.headers["x-greenworker-tries"]
    # With many neighbors, all are suspects at first.
    assert 3 <= tries <= deaths <= trial.pick(3, 4), f"{deaths} deaths, of which {tries} were counted"
    assert isinstance(error, WorkerLostError)
    assert f"its process died {tries} times while it ran" in str(error)
    trial.assert_drained()
    return {"deaths": deaths, "neighbours": count, "lost": 0}


def endless_task(trial: Trial) -> Figures:
    count = trial.pick(20, 200)
    scene = trial.begin(results=True, worker={"concurrency": count + 10})
    with trial.worker() as worker:
        neighbours = trial.send(3.0, count)
        trial.wait_for_count("begun", count)
        (endless,) = scene.send("spin", time_limit=LIMIT)
        gone_after = _timed_out_after(trial, endless)
        trial.wait_for_ends(neighbours)
        assert worker.stop() == EXIT_OK
    trial.assert_drained()
    speed.at_most(gone_after, trial.promised(1.0), "seconds until it was gone")
    assert trial.extra_runs == {}
    return {"s until it was gone": gone_after, "neighbours": count, "neighbours harmed": 0}


def swallowed_limit(trial: Trial) -> Figures:
    scene = trial.begin(results=True, worker={"concurrency": 2})
    released = scene.folder / "released"
    slowest = 0.0
    with trial.worker() as worker:
        for computes in (False, True):
            (id,) = scene.send("swallow", str(released), kwargs={"computes": computes}, time_limit=LIMIT)
            slowest = max(slowest, _timed_out_after(trial, id) - LIMIT)
            # A CPU-bound task can be interrupted anywhere, including outside its try block.
            ended = "|exceeded its time limit" if computes else ""
            worker.wait_for_line(
                rf"{id}\] (is still running after its time limit of 0.5 s: .* its slot is replaced{ended})"
            )
            trial.wait_for_ends(trial.send(0.0, 10))
            released.touch()
            if not computes:  # a CPU-bound task is never resumed
                worker.wait_for_line(rf"{id}\] finished after it was settled; discarding")
                released.unlink()
            assert isinstance(_outcome(scene, id), TimeLimitExceeded), "its late outcome is its result"
        worker.stop()
    trial.assert_drained()
    speed.at_most(slowest, trial.promised(0.5), "seconds from the limit until it was settled")
    return {"s from the limit until it was settled": slowest}


def blocking_task(trial: Trial) -> Figures:
    beat, task, block = trial.pick(("1s", "compute", 4.0), ("10s", "wait_in_c", 60.0))
    # No gossip: a new worker queries the others over a separate connection, which gets no heartbeats.
    settings = {"broker": {"heartbeat": beat, "lease_timeout": beat}, "cluster": {"gossip": "no"}}
    scene = trial.begin(worker={"concurrency": 50}, **settings)
    other = scene.worker("other", worker={"queues": "other", "pool": "threads"})  # would take over lost messages
    with trial.worker() as worker, contextlib.nullcontext() if trial.amqp else other:
        block_all(scene, worker, task, block)
    losses = re.findall(r'"WARNING".*(?:[Ll]ost|broke\b|ran out|expired|died).*', worker.output + other.output)
    assert losses == [], losses
    trial.assert_drained()
    return {"s that nothing else ran": block, "lost": 0, "run twice": 0, "connections lost": 0}


def held_interpreter(trial: Trial) -> Figures:
    beat, held = trial.pick(("1s", 3.0), ("5s", 15.0))
    scene = trial.begin(worker={"concurrency": 50}, broker={"heartbeat": beat, "lease_timeout": beat})
    with trial.worker() as worker:
        gate = scene.folder / "neighbours-released"
        scene.send("held", str(gate), count=20)
        wait_until(lambda: len(scene.ids("begin")) == 20, what="the neighbours run")
        scene.send("compute_in_c", held)
        worker.wait_for_line(r'hard_tasks.py", line \d+ in compute_in_c')
        speed.at_most(len(scene.ids("end")), 0, "tasks that had ended before the blocking one was named")
        gate.touch()
        assert worker.wait(held + 30.0) == EXIT_PUT_BACK
    reported = max(map(int, re.findall(r"C code held the GIL for (\d+) s", worker.output)))
    speed.at_most(abs(reported - held), 0, "seconds by which the logged duration is off")
    assert sorted(scene.ids("end")) == sorted(scene.ids("begin"))
    assert len(scene.ids("end")) == 21
    trial.assert_drained()
    return {"s that nothing could run": held, "lost": 0, "run twice": 0}


def _survives(worker: Worker, done: Callable[[], object]) -> bool:
    """Wait until ``done()``, then stop the worker. Return False if it died first."""
    wait_until(lambda: done() or not worker.alive, 60.0, "done, or dead", lambda: worker.output[-3_000:])
    if worker.alive:
        assert worker.stop() == EXIT_OK
        return True
    worker.kill()  # clean up its process group
    return False


def _ended(trial: Trial, ids: list[str]) -> bool:
    return trial.tally.refresh().ended.keys() >= set(ids)


def _outcome(scene: Scene, id: str, timeout: float = 20.0) -> Any:
    """Return the task's result or exception. If ``timeout`` is 0, return whether it is ready."""
    result = scene.client.AsyncResult(id)
    return result.get(timeout=timeout, propagate=False) if timeout else result.ready()


def _timed_out_after(trial: Trial, id: str) -> float:
    """Return the seconds from the task's start until its result reported the timeout."""
    result = trial.scene.client.AsyncResult(id)
    assert isinstance(result.get(timeout=40, propagate=False), TimeLimitExceeded)
    (began_at,) = (line["at"] for line in trial.tally.refresh().lines if line["id"] == id and line["event"] == "begin")
    assert result.date_done is not None
    return float(result.date_done.timestamp() - began_at)
