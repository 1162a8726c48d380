"""A node of a RabbitMQ cluster fails.

The long forms run on three nodes. The short forms imitate on one server what the workers would see.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import amqp
import pytest

from greenworker.errors import BrokerError, PublishError, RefusedError
from tests.support import speed
from tests.support.beat import BeatNode, take_ids
from tests.support.celery_compat.event_receiver import EventReceiver
from tests.support.polling import wait_until
from tests.support.reliability.trial import Figures, Trial, now
from tests.support.scene import Scene, amqp_channel, node
from tests.support.servers.rabbitmq_cluster import FAULTS, RabbitCluster

LEASE_QUEUE = "greenworker.beat.shop"
SENT = "sent tick:"


@contextmanager
def _cluster(trial: Trial) -> Iterator[RabbitCluster]:
    cluster = RabbitCluster(trial.folder / "cluster")
    try:
        cluster.start()
        trial.server = cluster.nodes[0]
        yield cluster
    finally:
        cluster.stop()


def _begin(trial: Trial, cluster: RabbitCluster, **sections: Mapping[str, object]) -> Scene:
    """Open a scene whose client and workers have the failover list."""
    url = trial.new_url()
    trial.new_url = lambda: url
    return trial.begin(broker={"url": cluster.failover_list(url)}, **sections)


def lost_node(trial: Trial) -> Figures:
    if not trial.long:
        scene = trial.begin()
        proxy = trial.proxy()
        scene.start("worker", broker={"url": f"{scene.through(proxy)} {scene.url}"})
        ids = scene.send("work", 0.0, count=5, countdown=1)
        proxy.close()
        trial.wait_for_ends(ids)
        return {}
    with _cluster(trial) as cluster:
        scene = _begin(trial, cluster)
        scene.start("one", "two")
        due: dict[str, float] = {}

        def send(seconds: int) -> None:
            for _ in range(2 * seconds):
                for countdown in (0, 3, 15):
                    with suppress(PublishError):  # during an election, a client is told that it was not sent
                        due[scene.call("work", 0.1, countdown=countdown).id] = now() + countdown
                time.sleep(0.5)  # the pace of the load

        send(1)
        vhost = scene.url.rpartition("/")[2]
        cluster.nodes[0].evaluate(f'rabbit_amqqueue:rebalance(quorum, <<"{vhost}$">>, <<".*">>).')  # spread the leaders
        send(10)
        before = set(due)
        with cluster.without_first_node("killed"):
            send(10)
            after = due.keys() - before
            bound = 45.0 if cluster.nodes[1].major >= 4 else 400.0
            with speed.within(bound, "seconds until the new tasks have ended"):
                trial.wait_for_ends(after, bound + 60.0)
            waiting = len(before - trial.tally.ended.keys())
        trial.wait_for_ends(due, 200.0)
        began = {line["id"]: line["at"] for line in reversed(trial.tally.lines) if line["event"] == "begin"}
        late = max(began[each] - due[each] for each in after)
        return {"latest start of a new task, s": round(late, 1), "tasks that waited for the node": waiting}


def lost_mailbox(trial: Trial) -> Figures:
    if not trial.long:
        trial.broker = "classic"  # with a quorum queue, the worker first takes seconds to declare the delay queues
        scene = trial.begin(events={"tasks": "yes"})
        with amqp_channel(scene.url) as dead:  # the queues that a dead node leaves behind
            dead.queue_declare(f"{node('worker')}.celery.pidbox", exclusive=True)
            dead.queue_declare("full", exclusive=True, arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
            for exchange, kind, durable in (("celeryev", "topic", True), ("celery.pidbox", "fanout", False)):
                dead.exchange_declare(exchange, kind, durable=durable, auto_delete=False)
                dead.queue_bind("full", exchange, "#")
            (worker,) = scene.start("worker")
            _assert_visible(trial, scene.url)
        assert "Cannot" not in worker.output
        return {}
    with _cluster(trial) as cluster:
        scene = _begin(trial, cluster, events={"tasks": "yes"})
        url = scene.url
        scene.start("worker")
        scene.client.control.revoke("first")  # the queue of revokes is created on the first node
        with cluster.without_first_node("killed"):
            killed_at = now()
            _assert_visible(trial, cluster.failover_list(url, 1).split()[0])
            took = now() - killed_at
            with pytest.raises(BrokerError, match="was sent to the running workers, but could not be stored"):
                scene.client.control.revoke("second")
            wait_until(lambda: "second" in str(scene.client.control.inspect().revoked()), what="the revoke")
        wait_until(lambda: _is_locked(url, f"{node('worker')}.celery.pidbox"), what="the worker has its name again")
        return {"answers and sends events after, s": round(took, 1)}


def _assert_visible(trial: Trial, url: str) -> None:
    """Check that the worker answers a ping, and that each event of its tasks arrives once."""
    wait_until(lambda: trial.scene.client.control.ping(limit=1), what="an answer to ping")
    with EventReceiver(url) as receiver:
        for count in (1, 2):
            wait_until(lambda: _try_to_send(trial), what="the queue has a leader")
            receiver.wait_for("task-succeeded", count)
    assert len({event["uuid"] for event in receiver.of("task-succeeded")}) == len(receiver.of("task-succeeded"))


def _try_to_send(trial: Trial) -> bool:
    try:
        trial.scene.call("work", 0.0)
    except RefusedError:  # during an election, a client is told that it was not sent
        return False
    return True


def _is_locked(url: str, queue: str) -> bool:
    try:
        with amqp_channel(url) as channel:
            channel.queue_declare(queue, passive=True)
    except (amqp.ResourceLocked, amqp.NotFound) as exc:
        return isinstance(exc, amqp.ResourceLocked)
    return False


# --- periodic tasks


def _beat(stack: ExitStack, folder: Path, name: str, urls: str) -> BeatNode:
    """Start a beat process with a task for every second."""
    ini = {
        "worker": {"app": "shop:app"},
        "broker": {"url": urls},
        "queue celery": {"type": "quorum"},
        "beat tick": {"task": "shop.tick", "schedule": "every 1s"},
    }
    files = {"shop.py": "from greenworker import App\napp = App('shop')\n"}
    beat = BeatNode(folder, ini=ini, files=files, name=name)
    stack.callback(beat.kill)
    return beat.start()


def _wait_for_ticks(beats: Sequence[BeatNode], count: int, timeout: float = 60.0) -> None:
    def sent() -> int:
        return sum(beat.output.count(SENT) for beat in beats)

    wanted = sent() + count
    wait_until(lambda: sent() >= wanted, timeout, f"{count} more ticks", lambda: [beat.output for beat in beats])


def _queue_types(trial: Trial, url: str) -> set[str]:
    """Return the types of the queues of beat's lease."""
    assert trial.server is not None
    vhost = url.rpartition("/")[2]
    found = ", ".join(
        f'amqqueue:get_type(element(2, rabbit_amqqueue:lookup(rabbit_misc:r(<<"{vhost}">>, queue, <<"{name}">>))))'
        for name in (LEASE_QUEUE, f"{LEASE_QUEUE}.progress")
    )
    answer = trial.server.evaluate(f"catch [{found}].")
    return {kind for kind in ("classic", "quorum") if f"rabbit_{kind}_queue" in answer}


def _assert_none_doubled(url: str, beats: Sequence[BeatNode]) -> None:
    for beat in beats:
        beat.kill()
    ids = take_ids(url)
    assert len(ids) == len(set(ids)) > 0, (ids, [beat.output for beat in beats])


def lost_lease(trial: Trial) -> Figures:
    with ExitStack() as stack:
        if not trial.long:
            url = trial.new_url()
            _wait_for_ticks([_beat(stack, trial.folder, "only", url)], 1)
            assert _queue_types(trial, url) == {"quorum"}
            return {}
        cluster, figures = stack.enter_context(_cluster(trial)), {}
        for fault in FAULTS:
            url = trial.new_url()
            beats = [_beat(stack, trial.folder, f"{fault}{n}", cluster.failover_list(url, n)) for n in (0, 1)]
            _wait_for_ticks(beats, 2)
            began_at = now()
            with cluster.without_first_node(fault):
                _wait_for_ticks(beats, 1, cluster.noticed_within(fault) + 30.0)
                figures[f"{fault}: continues after, s"] = round(now() - began_at, 1)
                _wait_for_ticks(beats, 15)
            _wait_for_ticks(beats, 3)
            _assert_none_doubled(url, beats)
        return figures
