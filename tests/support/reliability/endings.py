"""Guarantees about shutdown and memory. Each function tests the row of the same name in the reliability table."""

from __future__ import annotations

import signal

from greenworker.errors import EXIT_OK, EXIT_PUT_BACK
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.reliability.trial import Figures, Trial, now
from tests.support.scene import LIGHT, Marks

MEGABYTE = 1_000_000
FAR = 540.0  # seconds: never due during a trial, but near enough to be held in the worker


def ended_worker(trial: Trial) -> Figures:
    count, timeout = trial.pick((10, 2.0), (100, 10.0))
    slots = {"concurrency": 2 * count, "prefetch_multiplier": 2, "shutdown_timeout": f"{timeout}s"}
    scene = trial.begin(worker=slots)
    with trial.worker() as worker:
        endless = scene.send("tidy", 3_600.0, count=count * 9 // 10)
        deaf = scene.send("stubborn", count=count // 10)
        trial.wait_for_count("begun", count)
        released = scene.folder / "released"
        short = scene.send("held", str(released), count=count)
        trial.wait_for_count("begun", 2 * count)
        trial.send(0.0, 2 * count)
        wait_until(lambda: scene.waiting() == 0, what="all prefetched")
        asked_at = now()
        worker.send(signal.SIGTERM)
        wait_until(
            lambda: scene.waiting() == 2 * count,
            timeout,
            "what was prefetched is back before the rest",
            lambda: f"{scene.waiting()} of {2 * count}",
        )
        released.touch()
        assert worker.wait() == EXIT_PUT_BACK
        took = now() - asked_at
    assert took >= timeout
    speed.at_most(took, trial.promised(timeout + 1.0), "seconds until it was gone")
    assert sorted(scene.ids("end")) == sorted(short)
    assert sorted(scene.ids("cleaned")) == sorted(endless)
    assert scene.waiting() == 2 * count + len(endless) + len(deaf)
    return {"tasks that end": count, "tasks that never end": count, "s until it was gone": took}


def ended_without_broker(trial: Trial) -> Figures:
    scene = trial.begin(worker={"concurrency": 20, "shutdown_timeout": "10s"}, broker={"lease_timeout": "2s"})
    proxy = trial.proxy()
    with trial.worker(proxy=proxy) as worker:
        released = scene.folder / "released"
        ids = scene.send("held", str(released), count=20)
        trial.wait_for_count("begun", 20)
        proxy.freeze()
        asked_at = now()
        worker.send(signal.SIGTERM)
        worker.wait_for_line("Warm shutdown")
        released.touch()
        assert worker.wait(60.0) == EXIT_OK
        took = now() - asked_at
    assert trial.tally.refresh().ended.keys() == set(ids), "running tasks end"
    speed.at_most(took, trial.promised(30.0), "seconds until it was gone")
    proxy.cut()  # discards the data buffered in the proxy
    with trial.worker("next") as following:
        wait_until(lambda: trial.extra_runs == dict.fromkeys(ids, 2), 30.0, "each has begun again")
        assert following.stop() == EXIT_OK
    trial.assert_drained()
    return {"s until it was gone": took}


def many_tasks(trial: Trial) -> Figures:
    first, count, step = trial.pick((2_000, 6_000, 1_000), (50_000, 200_000, 10_000))
    scene = trial.begin(app=LIGHT, worker={"concurrency": 100}, log={"level": "WARNING"})
    marks = Marks(scene)
    with trial.worker() as worker:
        levels = {}
        for done in range(step, count + 1, step):
            scene.send("mark", "x", count=step)
            wait_until(lambda done=done: marks.size == done * len("x\n"), 120.0, f"{done} have run")  # type: ignore[misc]
            if done in (first, count):
                levels[done] = worker.rss_bytes
        assert worker.stop() == EXIT_OK
    grown = (levels[count] - levels[first]) / MEGABYTE
    assert grown < 5.0
    return {"tasks": count, "MB more memory": grown}


def many_etas(trial: Trial) -> Figures:
    count, limit, step = trial.pick((2_000, 100, 1_000), (100_000, 1_000, 10_000))
    scene = trial.begin(app=LIGHT, worker={"deferred_limit": limit}, log={"level": "WARNING"})
    marks = Marks(scene)
    with trial.worker() as worker:
        run = 0

        def run_marks(number: int) -> None:
            """Run tasks without an ETA, which must keep starting while the others arrive."""
            nonlocal run
            run += number
            scene.send("mark", "now", count=number)
            wait_until(lambda: marks.count == run, 60.0, f"{run} tasks have run")

        run_marks(1_000)  # warm up imports and allocations
        idle = worker.rss_bytes
        for _ in range(0, count, step):
            scene.fill("mark", "far", count=step, countdown=FAR)
            run_marks(10)
        wait_until(lambda: scene.parked() == count - limit, 240.0, f"all but {limit} are parked")
        grown = (worker.peak_rss_bytes - idle) / MEGABYTE
        assert worker.stop() == EXIT_OK
    assert "far" not in marks.lines()
    wait_until(lambda: scene.parked() + scene.waiting() == count, 30.0, "all are still on the broker")
    assert grown < 100.0
    return {"tasks": count, "MB more than idle": grown}
