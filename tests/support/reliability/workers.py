"""Guarantees about killed workers and tasks that outlast a lease. Each function tests the row of the same name."""

from __future__ import annotations

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.reliability.trial import Figures, Trial, now


def killed_worker(trial: Trial) -> Figures:
    count, kills, slots = trial.pick((500, 1, 20), (5_000, 5, 50))
    # Some tasks are running at several of the kills, and must not be treated as poison messages.
    scene = trial.begin(
        results=True, worker={"concurrency": slots}, broker={"lease_timeout": "2s"}, task={"max_crashes": 5}
    )
    ids: list[str] = []
    for number in range(1, kills + 1):
        with trial.worker(f"worker{number}") as worker:
            ids = ids or trial.send(0.1, count)  # the SQLite file exists only once a worker has started
            trial.wait_for_count("ended", number * count // (kills + 1))
            trial.tally.kill(worker)
        speed.at_most(len(trial.tally.ended), count - 1, "tasks that had ended before the kill")
    with trial.worker("last") as worker:
        trial.wait_for_ends(ids)
        for each in ids:
            scene.client.AsyncResult(each).get(timeout=30.0)
        assert worker.stop() == 0
    trial.assert_drained()
    trial.tally.check_repeats(slots)
    return {"tasks": count, "kills": kills, "slots": slots, "lost": 0, "run twice": len(trial.extra_runs)}


def inherited_tasks(trial: Trial) -> Figures:
    lease, slots = trial.pick((2.0, 10), (10.0, 50))
    scene = trial.begin(worker={"concurrency": slots}, broker={"lease_timeout": f"{lease}s"})
    slowest = {}
    inherited: list[str] = []
    for state in trial.pick(("busy",), ("idle", "busy")):
        released = scene.folder / f"released-{state}"
        with trial.worker(f"{state}-victim") as victim:
            held = scene.send("held", str(released), count=slots)
            inherited += held
            _wait_for_runs(trial, held, 1, 30.0)
            with trial.worker(f"{state}-heir") as heir:
                load = trial.send(0.2, 0 if state == "idle" else int(slots * 2 * lease * 5))
                killed_at = now()
                victim.kill()
                released.touch()
                _wait_for_runs(trial, held, 2, lease * 3 + 30.0)
                slowest[state] = now() - killed_at
                trial.wait_for_ends([*load, *held])
                assert heir.stop() == 0
    trial.assert_drained()
    assert trial.extra_runs == dict.fromkeys(inherited, 2), "only what ran at the kill runs again"
    speed.at_most(max(slowest.values()), trial.promised(lease * 1.5), "seconds until they ran again")
    return {f"s until they ran, other worker {state}": seconds for state, seconds in slowest.items()}


def outlasted_lease(trial: Trial) -> Figures:
    lease, seconds = trial.pick((1.0, 3.0), (10.0, 60.0))
    count = 4 if trial.pool == "solo" else trial.pick(10, 30)  # solo runs them one after another
    timeouts = {"lease_timeout": f"{lease}s", "visibility_timeout": f"{lease}s"}
    scene = trial.begin(
        worker={"concurrency": 10, "deferred_limit": trial.pick(2, 5)}, broker=timeouts
    )  # most ETAs wait on the broker
    with trial.worker("one") as one, trial.worker("two") as two:
        ids = trial.send(seconds, count) + scene.send("work", 0.0, count=count, countdown=seconds)
        trial.wait_for_ends(ids, seconds * 5 + 30.0)
        assert (one.stop(), two.stop()) == (0, 0)
    trial.assert_drained()
    assert trial.extra_runs == {}
    return {"lost": 0, "run twice": 0, "leases that a task lasted": seconds / lease}


def _wait_for_runs(trial: Trial, ids: list[str], runs: int, timeout: float) -> None:
    """Wait until each of ``ids`` has started ``runs`` times."""
    wait_until(lambda: all(trial.tally.refresh().begun[each] >= runs for each in ids), timeout, f"{runs} runs of each")
