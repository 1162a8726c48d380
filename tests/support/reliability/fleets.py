"""Guarantees about large fleets. Each function tests the row of the same name."""

from __future__ import annotations

import uuid

from tests.support import speed
from tests.support.celery_compat.event_receiver import EventReceiver
from tests.support.polling import wait_until
from tests.support.reliability.trial import Figures, Trial
from tests.support.servers.redis_server import client

REPLY_TIMEOUT = 30.0


def idle_workers(trial: Trial) -> Figures:
    trial.use_own_server()
    scene, count = trial.begin(), 50
    redis, looks = client(scene.url), {}
    for size in (2, trial.pick(5, 40)):
        while (started := len(scene.workers)) < size:
            scene.start(*(f"worker{number}" for number in range(started, min(size, started + 4))))
        redis.config_resetstat()
        for _ in range(count):
            trial.wait_for_ends([scene.celery.send_task("tests.work", ignore_result=True).id])
        # The total would include the renewals of leases, which depend on how long this took.
        looks[size] = redis.info("commandstats")["cmdstat_rpop"]["calls"] / count
    assert trial.extra_runs == {}
    # The idle workers also look a few times a second, so slow tasks raise this.
    speed.at_most(looks[size], 1.5 * looks[2], "RPOP commands a task")
    return {f"RPOP commands a task at {size} nodes": each for size, each in looks.items()}


def many_revokes(trial: Trial) -> Figures:
    scene, nodes = trial.begin(), trial.pick(3, 15)
    for number in range(0, nodes, 3):
        scene.start(*(f"old{each}" for each in range(number, number + 3)))
    ids = [str(uuid.uuid4()) for _ in range(trial.pick(2_000, 50_000))]
    control = scene.celery.control
    # Nodes do not store the revokes that they learn this way, so the new node can only get them from the others.
    for start in range(0, len(ids), 10_000):
        hello = {"from_node": "celery@gone", "revoked": ids[start : start + 10_000]}
        assert len(control.broadcast("hello", hello, reply=True, limit=nodes, timeout=REPLY_TIMEOUT)) == nodes
    [new] = scene.start("new", log={"level": "DEBUG"})
    new.wait_for_line("Synced with old", count=nodes + 1)
    new.wait_for_line(f"Synced with .*: {len(ids)} revoked")
    lists = new.output.count(f": {len(ids)} revoked")
    assert lists == 1
    return {"nodes": nodes, "revoked tasks": len(ids), "lists received": lists}


def many_nodes(trial: Trial) -> Figures:
    scene = trial.begin()
    with EventReceiver(scene.url) as monitor, trial.worker(), scene.celery.events.default_dispatcher() as events:
        for number in range(999):
            events.hostname = f"node{number}@fleet"
            events.send("worker-heartbeat", freq=600.0)

        def interval() -> float:
            """Ask for a heartbeat, and return the interval that the worker announced last."""
            scene.celery.control.heartbeat(reply=True, limit=1, timeout=REPLY_TIMEOUT)
            own = [each["freq"] for each in monitor.of("worker-heartbeat") if each["hostname"].startswith("worker@")]
            return float(own[-1]) if own else 0.0

        wait_until(lambda: 1_000 / 5 <= interval() <= 1_000 / 5 + 15, what="a longer interval", state=interval)
        return {"s between heartbeats at 1,000 nodes": interval()}
