"""Guarantees about connections. Each function tests the row of the same name and returns its measurements."""

from __future__ import annotations

import time

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.reliability.trial import AGAIN, LOST, Figures, Trial, now, resumed_after
from tests.support.servers.proxy import Proxy
from tests.support.servers.rabbitmq import free_port
from tests.support.worker import Worker

# Seconds that a task may need to record its start, because its thread has to be scheduled first.
STARTING = 0.02


def cut_connection(trial: Trial) -> Figures:
    count, slots, seconds, cuts = trial.pick((400, 100, 0.3, 2), (3_000, 300, 0.5, 5))
    trial.begin(worker={"concurrency": slots})
    proxy = trial.proxy()
    gate = trial.folder / "gate"
    ids = trial.scene.send("held", str(gate), count=5)  # these run during all cuts
    ids += trial.send(seconds, count)
    faults: list[tuple[float, float]] = []
    with trial.worker(proxy=proxy) as worker:
        trial.wait_for_count("begun", 1)
        for number in range(1, cuts + 1):
            next_cut = time.monotonic() + trial.pick(0.4, 1.0)
            cut_at = now()
            trial.cut(proxy, worker, number)
            faults.append((cut_at, now()))
            ids += trial.send(0.0, 1)  # in case all other tasks have finished
            wait_until(lambda at=next_cut: time.monotonic() >= at)  # type: ignore[misc]
        gate.touch()
        trial.wait_for_ends(ids)
        if trial.amqp:
            _check_for_leaks(trial, proxy, worker, cuts)
        assert worker.stop() == 0
    trial.assert_drained()
    slowest = max(resumed_after(trial.tally, *fault) for fault in faults)
    assert trial.extra_runs == {}
    speed.at_most(slowest, trial.promised(1.0), "seconds from a cut until new tasks start")
    return {"tasks": count, "cuts": cuts, "lost": 0, "run twice": 0, "s until new tasks start": slowest}


def _check_for_leaks(trial: Trial, proxy: Proxy, worker: Worker, earlier_cuts: int) -> None:
    """Cut ten more times, now that the caches are filled."""
    before, before_bytes = trial.scene.census(), worker.rss_bytes
    for number in range(1, 11):
        trial.cut(proxy, worker, earlier_cuts + number)
    after, after_bytes = trial.scene.census(), worker.rss_bytes
    # A leak would show ten times. Remote control and events reconnect independently, so allow a small difference.
    assert all(count - earlier < 5 for count, earlier in zip(after, before, strict=True)), f"{before} became {after}"
    assert after_bytes - before_bytes < 4 * 1024 * 1024


def cut_connection_of_one(trial: Trial) -> Figures:
    count, slots, cuts = trial.pick((600, 20, 2), (6_000, 50, 5))
    trial.begin(worker={"concurrency": slots})
    proxy = trial.proxy()
    with trial.worker("one", proxy) as one, trial.worker("two"):
        ids = trial.send(0.1, count)
        for number in range(1, cuts + 1):
            trial.wait_for_count("ended", number * count // (cuts + 2))
            cut_at = now()
            noticed_at = trial.cut(proxy, one, number) + STARTING
            trial.tally.note_fault(one.pid, cut_at, noticed_at)
        trial.wait_for_ends(ids)
    trial.assert_drained()
    twice = trial.extra_runs
    in_flight = trial.tally.in_flight()
    trial.tally.check_repeats(slots)
    return {"tasks": count, "cuts": cuts, "lost": 0, "run twice": len(twice), "held at the cuts": len(in_flight)}


def frozen_connection(trial: Trial) -> Figures:
    heartbeat, count = trial.pick((1.0, 100), (5.0, 2_000))
    trial.begin(worker={"concurrency": 20})
    proxy = trial.proxy()
    broker = {"heartbeat": f"{heartbeat}s", "connect_timeout": "1s", "reconnect_delay_max": "1s"}
    with trial.worker(proxy=proxy, broker=broker) as worker:
        ids = trial.send(heartbeat * 4, 2) + trial.send(0.05, count)
        trial.wait_for_count("ended", 20)
        frozen_at = now()
        proxy.freeze()
        worker.wait_for_line(LOST, 60.0)
        noticed_after = now() - frozen_at
        speed.at_most(noticed_after, trial.promised(heartbeat * 3 + 1.0), "seconds to notice")
        proxy.resume()
        with speed.within(trial.promised(5.0), "seconds to reconnect"):
            worker.wait_for_line(AGAIN)
        trial.wait_for_ends(ids)
        assert worker.stop() == 0
    trial.assert_drained()
    assert trial.extra_runs == {}
    return {"lost": 0, "run twice": 0, "heartbeats until it was noticed": noticed_after / heartbeat}


def first_broker_down(trial: Trial) -> Figures:
    scene = trial.begin()
    second, third = trial.proxy(), trial.proxy()
    down = trial.scene.through(second).replace(f":{second.port}/", f":{free_port()}/")
    urls = f"{down} {trial.scene.through(second, third)}"
    with trial.worker(broker={"url": urls}) as worker:
        assert "Cannot connect" in worker.output
        assert second.accepted > third.accepted == 0
        ids = trial.send(0.05, trial.pick(50, 1_000))
        trial.wait_for_ends(ids)
        left_at = now()
        second.refuse()
        second.cut()
        with speed.within(trial.promised(10.0), "seconds to go on to the next broker"):
            wait_until(lambda: third.accepted > 0, 60.0, "the worker went on to the next broker")
        if trial.amqp:
            worker.wait_for_line(AGAIN)
        (more,) = scene.send("work")
        trial.wait_for_ends([*ids, more])
        began = trial.tally.begins_after(left_at)
        assert worker.stop() == 0
    assert trial.extra_runs == {}
    return {"s until tasks of the next broker start": began[0] - left_at}
