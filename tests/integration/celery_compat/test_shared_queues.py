"""greenworker and Celery on the same queues, mostly in Redis: clients, workers, priorities, and killed workers."""

from __future__ import annotations

import contextlib
import json
import signal
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

import kombu
import pytest

from greenworker.broker.delivery import QueueSpec
from tests.support.broker.redis_scenes import Consumer, Keys, consuming, open_publisher, outgoing, publish
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

KINDS = ("celery", "greenworker")
SUPPLY = 100  # the minimum backlog while workers are being observed
LOST_ACKS = 8  # per kill: four running tasks, and as many with acks in flight

# Seconds after which Celery's worker restores another worker's messages (by default an hour). It is compared with
# timestamps in whole seconds, and must be longer than any stall on a busy machine.
VISIBILITY_TIMEOUT = 4
TAKES_OVER = {
    "visibility_timeout": VISIBILITY_TIMEOUT,
    "unacked_restore_interval": 1,
    "unacked_restore_throttle": 1,
    # A worker killed while restoring holds kombu's mutex until it expires, by default for five minutes.
    "unacked_mutex_expire": 5,
}


class Queue:
    """A queue shared by Celery's and greenworker's clients and workers, with a journal of which worker ran what."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.url = scene.url
        self.held = 0  # the number of tasks sent by send_held

    @property
    def keys(self) -> Keys:
        """The broker's keys (Redis only)."""
        return Keys(self.url)

    def greenworker(self, name: str = "worker", broker: Mapping[str, object] | None = None, **worker: object) -> Worker:
        return self.scene.worker(name, worker=worker, broker=broker or {})

    def celery_worker(self, pool: str = "threads", name: str = "celery") -> CeleryWorker:
        options = {"broker_transport_options": TAKES_OVER} if self.url.startswith("redis") else {}
        return self.scene.celery_worker(name, pool=pool, worker_prefetch_multiplier=4, **options)

    def send(self, task: str, *args: object, by: str = "celery", **options: Any) -> None:
        client = self.scene.celery if by == "celery" else self.scene.client
        client.send_task(f"shop.{task}", args, **options)

    def send_held(self, count: int, seconds: float) -> None:
        """Send ``count`` more numbered tasks that take ``seconds`` each, alternating between the two clients."""
        for number in range(self.held, self.held + count):
            self.send("hold", number, seconds, by=KINDS[number % 2], priority=number % 10)
        self.held += count

    def numbers(self, event: str, who: str | None = None) -> list[int]:
        """Return the task's number for each time that ``event`` was recorded, in order."""
        lines = self.scene.journal.lines()
        return [line["number"] for line in lines if line["event"] == event and who in {None, line["who"]}]

    def wait_for_work(self, count: int, seconds: float) -> None:
        """Wait until each kind of worker has finished ``count`` more tasks of ``seconds``, topping up the backlog.

        The number needed depends on the machine: one worker may run hundreds while the other one starts.
        """
        before = {who: len(self.numbers("end", who)) for who in KINDS}

        def are_at_work() -> bool:
            ended = {who: len(self.numbers("end", who)) for who in KINDS}
            self.send_held(max(0, SUPPLY - (self.held - sum(ended.values()))), seconds)
            return all(ended[who] >= before[who] + count for who in KINDS)

        wait_until(are_at_work, 40.0, "both kinds of workers at work")


@pytest.fixture(params=["redis"])
def queue(request: pytest.FixtureRequest, open_scene: OpenScene) -> Queue:
    return Queue(open_scene(request.param, worker={"concurrency": 4}))


@pytest.mark.full
def test_tasks_from_celery_client_run_in_kombu_priority_order(queue: Queue) -> None:
    """On Redis, priority 0 is the highest, and there are four priority steps."""
    sent = [(priority, number) for number, priority in enumerate([9, 0, 5, 3, 6, 1, 8, 2, 7, 4] * 3)]
    for priority, number in sent:
        queue.send("note", number, priority=priority)
    with queue.greenworker(concurrency=1, prefetch_multiplier=1):
        wait_until(lambda: len(queue.numbers("end")) == len(sent), what="all run")
    steps = {number: priority // 3 for priority, number in sent}
    assert queue.numbers("end") == [number for _, number in sorted(sent, key=lambda item: (steps[item[1]], item[1]))]
    assert queue.keys.unacked == queue.keys.waiting("celery") == 0


@pytest.mark.full  # the quick tier has test_both_ways.py
@pytest.mark.parametrize(
    "pool", ["threads", pytest.param("gevent", marks=pytest.mark.full), pytest.param("solo", marks=pytest.mark.full)]
)
def test_celery_worker_runs_tasks_from_greenworker_client(queue: Queue, pool: str) -> None:
    with queue.celery_worker(pool):
        for number in range(30):
            queue.send("note", number, by="greenworker", priority=number % 10)
        queue.send("note", 30, by="greenworker", countdown=1)
        wait_until(lambda: sorted(queue.numbers("end")) == list(range(31)), what="all run")
        wait_until(lambda: queue.keys.unacked == 0, what="all acked")


def test_both_kinds_of_workers_share_a_queue(queue: Queue) -> None:
    with queue.celery_worker(), queue.greenworker(prefetch_multiplier=1):
        for number in range(200):
            queue.send("hold", number, 0.02, by=KINDS[number % 2])
        wait_until(lambda: len(queue.numbers("end")) >= 200, 30.0, "all run")
        wait_until(lambda: queue.keys.unacked == 0)
    assert Counter(queue.numbers("end")) == dict.fromkeys(range(200), 1)
    assert queue.numbers("end", "celery") and queue.numbers("end", "greenworker")


@pytest.mark.full
@pytest.mark.timeout(120)
@pytest.mark.parametrize("pool", ["threads", "gevent", "solo"])
def test_both_kinds_of_workers_killed_in_turn_lose_nothing(queue: Queue, pool: str) -> None:
    """Each kind is killed three times while busy, and restarted. Every task runs, and few run twice."""
    kills = 6
    # Celery's green workers restore messages only on every tenth empty poll, which may take a minute.
    timeouts = {"lease_timeout": "1s", "visibility_timeout": "5s"}
    with contextlib.ExitStack() as workers:
        ours = workers.enter_context(queue.greenworker("one", timeouts))
        theirs = workers.enter_context(queue.celery_worker(pool))
        for kill in range(kills):
            queue.wait_for_work(8, 0.2)
            if kill % 2:
                kill_between_pops(queue, theirs)
                theirs = workers.enter_context(queue.celery_worker(pool, name=f"celery{kill}"))
            else:
                ours.kill()
                ours = workers.enter_context(queue.greenworker(f"worker{kill}", timeouts))
        wait_until(lambda: set(queue.numbers("end")) == set(range(queue.held)), 60.0, "all run")
        wait_until(lambda: queue.keys.unacked == queue.keys.waiting("celery") == 0, 10.0, "all acked")
    twice = [number for number, times in Counter(queue.numbers("begin")).items() if times > 1]
    assert len(twice) <= kills * 8, "a worker runs four at once; as many acks may be on their way"
    print(f"{pool}: {len(twice)} of {queue.held} ran twice after {kills} kills")


def kill_between_pops(queue: Queue, worker: CeleryWorker) -> None:
    """Kill a Celery worker while it holds no message that is popped but not yet in ``unacked``.

    Such a message would be lost with the process, whoever else consumes. So the worker is suspended first, and resumed
    if any message is unaccounted for.
    """

    def killed() -> bool:
        worker.send(signal.SIGSTOP)
        there = {json.loads(envelope.body)[0][0] for envelope in queue.keys.messages("celery")}
        if there | set(queue.numbers("end")) == set(range(queue.held)):
            worker.kill()
            return True
        worker.send(signal.SIGCONT)
        return False

    wait_until(killed, 20.0, "a moment in which the Celery worker holds no message that is not in unacked")


@pytest.mark.full  # the quick tier has the guarantee inherited_tasks
def test_messages_of_killed_greenworker_are_restored_by_another(queue: Queue) -> None:
    with queue.greenworker("one", {"lease_timeout": "2s"}) as one:
        for number in range(12):
            queue.send("hold", number, 0.5)
        wait_until(lambda: len(queue.numbers("begin")) >= 4)
        one.kill()
    done = set(queue.numbers("end"))
    with queue.greenworker("two", {"lease_timeout": "2s"}):
        wait_until(lambda: set(queue.numbers("end")) == set(range(12)), 15.0, "all run")
        wait_until(lambda: queue.keys.unacked == 0)
    twice = {number for number, times in Counter(queue.numbers("begin")).items() if times > 1}
    assert len(twice) <= 8 and not twice & done, "what had ended was acked, what had not begun did not run twice"
    assert not [key for key in queue.keys.left() if not key.startswith("_kombu.")]


@pytest.mark.full  # the quick tier has test_kombu_can_restore_and_read_our_unacked_messages
def test_messages_of_killed_greenworker_are_restored_by_celery(queue: Queue) -> None:
    with queue.greenworker() as one:
        for number in range(6):
            queue.send("hold", number, 60)
        wait_until(lambda: len(queue.numbers("begin")) == 4 and queue.keys.unacked == 6)
        one.kill()
    # The tasks take a minute on Celery's worker too, so only check that they start.
    with queue.celery_worker() as worker:
        wait_until(lambda: len(queue.numbers("begin", "celery")) == 4, VISIBILITY_TIMEOUT + 20.0, "Celery takes over")
        worker.kill()


@pytest.mark.full
def test_celery_does_not_restore_messages_held_by_live_greenworker(queue: Queue) -> None:
    """Their timestamps are renewed continually. Under Celery alone, these tasks would run a second time."""
    with queue.greenworker("one", {"lease_timeout": "3s"}, prefetch_multiplier=2):  # so it puts none back
        for number in range(6):  # some run, some are prefetched
            queue.send("hold", number, VISIBILITY_TIMEOUT + 2.0, by="greenworker")
        wait_until(lambda: queue.keys.unacked == 6)
        with queue.celery_worker():
            wait_until(lambda: len(queue.numbers("end")) >= 6, 40.0, "all run")
    assert queue.numbers("begin", "celery") == []
    assert Counter(queue.numbers("begin")) == dict.fromkeys(range(6), 1)


@pytest.mark.full
def test_messages_of_killed_celery_worker_are_restored_only_after_visibility_timeout(queue: Queue) -> None:
    with queue.celery_worker() as worker:
        for number in range(6):
            queue.send("hold", number, 60)
        wait_until(lambda: len(queue.numbers("begin")) == 4 and queue.keys.unacked == 6)
        worker.kill()
    killed_at = time.monotonic()
    with consuming(queue.url, [QueueSpec("celery")], lease_timeout=1.0, visibility_timeout=5.0) as consumer:
        consumer.take(6, timeout=15.0)
        assert time.monotonic() - killed_at > 3.0
        consumer.ack_all()


def test_kombu_can_restore_and_read_our_unacked_messages(queue: Queue) -> None:
    """Our unacked entries have kombu's format: its sweep requeues them as redelivered, and its consumer reads them."""
    publish(queue.url, [1, 2], QueueSpec("a", exchange="x", exchange_type="topic", routing_key="a.#"), priority=6)
    dead = Consumer(queue.url, [QueueSpec("a")])
    dead.take(2)
    dead.die()
    queue.keys.redis.zadd("unacked_index", dict.fromkeys(queue.keys.redis.hkeys("unacked"), 1.0))
    with kombu.Connection(queue.url) as connection:
        channel = connection.channel()
        channel.qos.restore_visible(interval=1)
        assert queue.keys.waiting("a") == 2
        messages = [channel.basic_get("a") for _ in range(2)]
        assert {message.headers["id"] for message in messages} == {"1", "2"}
        assert all(message.headers["redelivered"] for message in messages)
        for message in messages:
            message.ack()
    assert queue.keys.unacked == 0


def test_bindings_are_shared_with_kombu(queue: Queue) -> None:
    exchange = kombu.Exchange("shop", type="topic")
    with kombu.Connection(queue.url) as connection:
        kombu.Queue("theirs", exchange, routing_key="orders.#", channel=connection.channel()).declare()
        publisher = open_publisher(queue.url)
        ours = QueueSpec("ours", exchange="shop", exchange_type="topic", routing_key="*.new")
        message = outgoing(1, ours)
        publisher.publish([type(message)(message.envelope, "orders.new", exchange="shop", queue=ours)])
        assert (queue.keys.waiting("theirs"), queue.keys.waiting("ours")) == (1, 1)
        kombu.Producer(connection.channel(), exchange).publish({}, routing_key="orders.new")
        assert (queue.keys.waiting("theirs"), queue.keys.waiting("ours")) == (2, 2)
        publisher.close()


@pytest.mark.full
@pytest.mark.timeout(120)
@pytest.mark.parametrize("queue", ["rabbitmq"], indirect=True)
@pytest.mark.parametrize("pool", ["threads", "gevent", "solo"])
def test_both_kinds_of_workers_killed_in_turn_lose_nothing_on_rabbitmq(queue: Queue, pool: str) -> None:
    """Each kind is killed three times while busy, and restarted. Every task runs, and few run twice."""
    rounds = 3
    with contextlib.ExitStack() as workers:
        ours = workers.enter_context(queue.greenworker("one"))
        theirs = workers.enter_context(queue.celery_worker(pool))
        for kill in range(rounds):
            queue.wait_for_work(8, 0.2)
            ours.kill()
            ours = workers.enter_context(queue.greenworker(f"worker{kill}"))
            queue.wait_for_work(8, 0.2)
            theirs.kill()
            theirs = workers.enter_context(queue.celery_worker(pool, name=f"celery{kill}"))
        wait_until(lambda: set(queue.numbers("end")) == set(range(queue.held)), 60.0, "all run")
        assert ours.stop() == 0
        assert queue.scene.waiting() == 0
    twice = [number for number, times in Counter(queue.numbers("begin")).items() if times > 1]
    assert len(twice) <= 2 * rounds * LOST_ACKS
    print(f"{pool}: {len(twice)} of {queue.held} ran twice after {2 * rounds} kills")
