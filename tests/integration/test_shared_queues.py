"""greenworker and Celery on the same queues, mostly in Redis: clients, workers, priorities, what dead ones leave."""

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
from tests.support.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.redis_scenes import Consumer, Keys, consuming, open_publisher, outgoing, publish
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

KINDS = ("celery", "greenworker")
SUPPLY = 100  # tasks that wait at least, while workers are watched at their work
LOST_ACKS = 8  # of one kill: four tasks that ran, and as many whose acks were on their way

# Seconds after which Celery's worker here takes over what another one has had; else an hour. Whole ones, and held
# against times in whole seconds: a process that stands still for what a busy machine costs must not use it up.
VISIBILITY_TIMEOUT = 4
TAKES_OVER = {
    "visibility_timeout": VISIBILITY_TIMEOUT,
    "unacked_restore_interval": 1,
    "unacked_restore_throttle": 1,
    # A worker that is killed while it restores holds kombu's mutex until this is over; by default five minutes.
    "unacked_mutex_expire": 5,
}


class Queue:
    """The queue that clients and workers of both kinds share, and what the journal says of who ran what."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.url = scene.url
        self.held = 0  # how many have been sent by send_held

    @property
    def keys(self) -> Keys:
        """On Redis."""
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
        """Send ``count`` more numbered tasks of ``seconds`` each, by both clients in turn."""
        for number in range(self.held, self.held + count):
            self.send("hold", number, seconds, by=KINDS[number % 2], priority=number % 10)
        self.held += count

    def numbers(self, event: str, who: str | None = None) -> list[int]:
        """The numbers of the tasks that noted ``event``, in order, one for each time."""
        lines = self.scene.journal.lines()
        return [line["number"] for line in lines if line["event"] == event and who in {None, line["who"]}]

    def wait_for_work(self, count: int, seconds: float) -> None:
        """Until each kind of worker has ended ``count`` more tasks of ``seconds``; sends more before they run short.

        How many are needed is the machine's affair: one worker may work through hundreds while another one starts.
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


def test_celerys_client_sends_and_greenworker_runs_by_kombus_priorities(queue: Queue) -> None:
    """On Redis 0 goes first, and there are four steps."""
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
def test_our_client_sends_and_celerys_worker_runs(queue: Queue, pool: str) -> None:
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
    """Each is killed three times at its work, and started anew; every task runs, and few of them twice."""
    kills = 6
    # Celery's green workers look for what a dead one had at every tenth empty poll alone, which may take a minute.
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
    """Kill a Celery worker at a moment in which no message is in its window: popped, and not in ``unacked`` yet.

    A message in there is lost with the process, whoever else consumes. So the worker is stopped first, and goes on if
    one of the messages that were sent is nowhere.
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


@pytest.mark.full  # the quick tier has the promise inherited_tasks
def test_messages_of_a_killed_greenworker_go_back_to_a_greenworker(queue: Queue) -> None:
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


@pytest.mark.full  # the quick tier has test_kombu_restores_what_we_took_and_reads_it
def test_messages_of_a_killed_greenworker_go_back_to_celery_after_celerys_timeout(queue: Queue) -> None:
    with queue.greenworker() as one:
        for number in range(6):
            queue.send("hold", number, 60)
        wait_until(lambda: len(queue.numbers("begin")) == 4 and queue.keys.unacked == 6)
        one.kill()
    # Celery's worker would hold them for a minute, too: what it takes up is enough to see.
    with queue.celery_worker() as worker:
        wait_until(lambda: len(queue.numbers("begin", "celery")) == 4, VISIBILITY_TIMEOUT + 20.0, "Celery takes over")
        worker.kill()


def test_what_a_greenworker_holds_is_not_celerys_to_restore(queue: Queue) -> None:
    """It is renewed all the time, where Celery's own would run a second time."""
    with queue.greenworker("one", {"lease_timeout": "3s"}):
        for number in range(6):  # some run, some are prefetched
            queue.send("hold", number, VISIBILITY_TIMEOUT + 2.0, by="greenworker")
        wait_until(lambda: queue.keys.unacked == 6)
        with queue.celery_worker():
            wait_until(lambda: len(queue.numbers("end")) >= 6, 40.0, "all run")
    assert queue.numbers("begin", "celery") == []
    assert Counter(queue.numbers("begin")) == dict.fromkeys(range(6), 1)


def test_messages_of_a_killed_celery_worker_go_back_after_celerys_timeout_alone(queue: Queue) -> None:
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


def test_kombu_restores_what_we_took_and_reads_it(queue: Queue) -> None:
    """Our entries in unacked are kombu's: its own sweep puts them back, marked, and its consumer reads them."""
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


def test_bindings_that_kombu_declares_are_ours_and_ours_are_kombus(queue: Queue) -> None:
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
    """Each is killed three times at its work, and started anew; every task runs, and few of them twice."""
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
