"""Guarantees about faults of the broker. Each function tests the row of the same name in the reliability table."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.reliability.trial import AGAIN, LOST, Figures, Trial, now, resumed_after
from tests.support.scene import amqp_channel
from tests.support.servers.postgres import Postgres, query
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import client

MAIL = "mail"  # a second queue
LAZY = 5  # allowance for lazily created connections and greenlets; over ten kills, a leak would add at least ten
USER, PASSWORD = "shop", "secret"


def killed_broker(trial: Trial) -> Figures:
    count, kills, slots = trial.pick((800, 2, 20), (20_000, 10, 100))
    server = trial.use_own_server()
    scene = trial.begin(worker={"concurrency": slots, "queues": f"celery, {MAIL}"}, **{f"queue {MAIL}": trial.queue})
    gate = scene.folder / "gate"
    running = scene.send("held", str(gate), count=3)
    ids = running + scene.send("work", queue=MAIL) + trial.send(0.02, count)
    if isinstance(server, RabbitMQ):
        # RabbitMQ 3.10 loses a queue and its messages if it is killed just after declaring it, and a quorum queue never
        # gets a leader again. So it is the senders that have declared both queues, well before the first kill.
        server.evaluate("mnesia:dump_log().")
    with trial.worker() as worker:
        faults: list[tuple[float, float]] = []
        sizes: list[int] = []
        leftovers: list[tuple[int, int]] = []
        for number in range(1, kills + 1):
            trial.wait_for_count("ended", number * count // (kills + 2), 120.0)
            leftovers.append(scene.census(queue=MAIL))
            server.kill()
            worker.wait_for_line(LOST, count=number)
            gate.touch()
            trial.wait_for_ends(running)  # they end without a broker
            server.start()
            back_at = now()
            worker.wait_for_line(AGAIN, 30.0, count=number)
            faults.append((back_at, now()))
            ids += trial.send(0.0, 1)  # in case all other tasks have finished
            sizes.append(worker.rss_bytes)
        trial.wait_for_ends(ids, 120.0)
        leftovers.append(scene.census(queue=MAIL))
        assert worker.stop() == 0
    trial.assert_drained()
    greenlets, files = (last - first for first, last in zip(leftovers[0], leftovers[-1], strict=True))
    assert max(greenlets, files) < LAZY, f"greenlets and open files after each kill: {leftovers}"
    waits = [resumed_after(trial.tally, *fault) for fault in faults]
    grown = sizes[-1] - sizes[kills // 5]  # the first kills warm up caches
    speed.at_most(max(waits), trial.promised(5.0), "seconds from the broker's return until new tasks start")
    assert grown < 8 * 1024 * 1024, f"resident memory after each kill: {sizes}"
    return {
        "tasks": count,
        "kills": kills,
        "lost": 0,
        "run twice": len(trial.extra_runs),
        "s until new tasks start": max(waits),
        "MiB more memory": grown / 1024**2,
        "more greenlets": greenlets,
        "more open files": files,
    }


def refused_logins(trial: Trial) -> Figures:
    if trial.broker == "postgresql":  # whose other tests have the same user
        trial.use_own_server()
    trial.begin(worker={"concurrency": 20})
    proxy = trial.proxy()
    _set_password(trial, PASSWORD)
    with trial.worker(broker={"url": _as_user(trial.scene.through(proxy)), "reconnect_delay_max": "1s"}) as worker:
        ids = trial.send(2.0, 5) + trial.send(0.05, trial.pick(400, 4_000))
        trial.wait_for_count("ended", 100)
        _set_password(trial, "another one")
        proxy.cut()
        worker.wait_for_line(LOST)
        refused = proxy.accepted
        wait_until(lambda: proxy.accepted >= refused + trial.pick(3, 20), 40.0, "it keeps trying")
        _set_password(trial, PASSWORD)
        back_at = now()
        worker.wait_for_line(AGAIN)
        again_at = now()
        ids += trial.send(0.0, 1)  # in case all other tasks have finished
        trial.wait_for_ends(ids)
        assert worker.stop() == 0
    trial.assert_drained()
    assert trial.extra_runs == {}
    return {"lost": 0, "run twice": 0, "s until new tasks start": resumed_after(trial.tally, back_at, again_at)}


def deleted_queue(trial: Trial) -> Figures:
    trial.begin(worker={"concurrency": 50, "queues": f"celery, {MAIL}"}, **{f"queue {MAIL}": trial.queue})
    others = trial.pick(200, 2_000)
    with trial.worker() as worker:
        running = trial.send(2.0, 10)
        trial.wait_for_count("begun", 10)
        ids = trial.send(0.1, others, MAIL)
        deleted_at = now()
        _delete(trial, "celery")
        if trial.amqp:
            worker.wait_for_line("Queue celery is available again, consuming")
        later = trial.send(0.0, 20)
        with speed.within(trial.promised(5.0), "seconds until its new tasks are done"):
            trial.wait_for_ends(later)
        back_after = now() - deleted_at
        trial.wait_for_ends([*running, *ids, *later])
        assert worker.stop() == 0
        assert "lost" not in worker.output
    trial.assert_drained()
    assert trial.extra_runs == {}
    return {"lost": 0, "run twice": 0, "s until new tasks of it are done": back_after}


def refused_queue(trial: Trial) -> Figures:
    count = trial.pick(200, 2_000)
    trial.begin(worker={"concurrency": 20, "queues": f"celery, {MAIL}"}, **{f"queue {MAIL}": trial.queue})
    _set_password(trial, PASSWORD)
    worker = trial.worker(broker={"url": _as_user(trial.scene.url)})
    # RabbitMQ supports exclusive consumers on classic queues.
    with _exclusive_consumer(trial) if trial.broker == "classic" else _forbidden(trial):
        worker.start()
        refusal = f"Cannot consume queue {MAIL}.*ACCESS_REFUSED"
        worker.wait_for_line(refusal)
        ids = trial.send(0.05, count)
        trial.wait_for_ends(ids)
    free_at = now()
    with worker:
        held = trial.send(0.0, 20, MAIL)
        trial.wait_for_ends([*ids, *held])
        back_after = now() - free_at
        assert worker.stop() == 0
        assert len(re.findall(refusal, worker.output)) == 1
        assert "Connection to the broker lost" not in worker.output
    trial.assert_drained()
    assert trial.extra_runs == {}
    speed.at_most(back_after, trial.promised(30.0), "seconds until it is consumed")
    return {"lost": 0, "run twice": 0, "s until it is consumed": back_after}


def closed_channel(trial: Trial) -> Figures:
    scene = trial.begin(worker={"concurrency": 20, "queues": f"celery, {MAIL}"}, **{f"queue {MAIL}": trial.queue})
    assert isinstance(trial.server, RabbitMQ)
    ids: list[str] = []
    with _short_consumer_timeout(trial.server), trial.worker() as worker:
        (slow,) = scene.send("work", trial.pick(4.0, 20.0))
        while slow not in trial.tally.refresh().ended:
            ids += trial.send(0.02, 20, MAIL)
            with speed.within(trial.promised(5.0), "seconds for the tasks of the other queue"):
                trial.wait_for_ends(ids)
        assert worker.stop() == 0
        closed = worker.output.count("RabbitMQ closed a channel")
        assert closed >= 1
        assert "Connection to the broker lost" not in worker.output
    trial.assert_drained()
    assert trial.extra_runs == {}
    return {"lost": 0, "run twice": 0, "channels closed": closed}


def memory_alarm(trial: Trial) -> Figures:
    count = trial.pick(100, 2_000)
    scene = trial.begin(worker={"concurrency": 20})
    server = trial.server
    assert isinstance(server, RabbitMQ)
    with trial.worker() as worker:
        released = scene.folder / "released"
        plain = scene.send("held", str(released), count=20)  # fill all slots, so that no retry precedes the alarm
        trial.wait_for_count("begun", 20)
        plain += trial.send(0.05, count)
        retried = scene.send("once_more", count=count)
        with _alarm(server):
            released.touch()
            trial.wait_for_ends(plain)
            wait_until(lambda: len(scene.ids("retry")) >= 20, what="tasks that are to be retried")
            assert not trial.tally.refresh().ended.keys() & set(retried), "a retry was published during the alarm"
        trial.wait_for_ends([*plain, *retried])
        assert worker.stop() == 0
        assert "Connection to the broker lost" not in worker.output
    trial.assert_drained()
    assert trial.extra_runs == {}
    return {"lost": 0, "run twice": 0}


def _as_user(url: str) -> str:
    """Return ``url`` with USER and PASSWORD as its credentials."""
    scheme, _, rest = url.partition("://")
    return f"{scheme}://{USER}:{PASSWORD}@{rest.rpartition('@')[2]}"


@contextmanager
def _exclusive_consumer(trial: Trial) -> Iterator[None]:
    """Hold an exclusive consumer on MAIL."""
    with amqp_channel(trial.scene.url) as other:
        other.queue_declare(MAIL, durable=True, auto_delete=False)
        other.basic_consume(MAIL, exclusive=True)
        yield


@contextmanager
def _forbidden(trial: Trial) -> Iterator[None]:
    """Temporarily revoke USER's permissions on MAIL."""
    _allow(trial, f"^(?!{MAIL}).*")
    yield
    _allow(trial, ".*")


def _allow(trial: Trial, names: str) -> None:
    """Restrict USER's permissions on RabbitMQ to names that match ``names``."""
    assert isinstance(trial.server, RabbitMQ)
    trial.server.allow(USER, trial.scene.url.rpartition("/")[2], names)


def _set_password(trial: Trial, password: str) -> None:
    """Create USER if necessary, and make this its only password."""
    if isinstance(trial.server, RabbitMQ):
        trial.server.set_password(USER, password)
        _allow(trial, ".*")
    elif isinstance(trial.server, Postgres):  # it trusts every password, so the login itself is turned off
        trial.server.execute(f"ALTER ROLE {USER} {'LOGIN' if password == PASSWORD else 'NOLOGIN'}")
    else:
        client(trial.scene.url).acl_setuser(
            USER, enabled=True, reset=True, passwords=[f"+{password}"], keys=["*"], channels=["*"], commands=["+@all"]
        )


def _delete(trial: Trial, queue: str) -> None:
    if trial.amqp:
        with amqp_channel(trial.scene.url) as channel:
            channel.queue_delete(queue)
    elif trial.broker == "postgresql":
        query(
            trial.scene.url, f"DELETE FROM messages WHERE queue = '{queue}'; DELETE FROM queues WHERE name = '{queue}'"
        )
    else:
        client(trial.scene.url).delete(queue)


@contextmanager
def _alarm(server: RabbitMQ) -> Iterator[None]:
    """Raise RabbitMQ's memory alarm, which blocks publishing connections."""
    alarm = "{{resource_limit, memory, node()}, []}"
    server.evaluate(f"rabbit_alarm:set_alarm({alarm}).")
    try:
        yield
    finally:
        server.evaluate("rabbit_alarm:clear_alarm({resource_limit, memory, node()}).")


@contextmanager
def _short_consumer_timeout(server: RabbitMQ) -> Iterator[None]:
    """Lower RabbitMQ's consumer timeout from 30 minutes to one second for channels opened in the block."""
    server.set_consumer_timeout(1_000, 300)
    try:
        yield
    finally:
        server.set_consumer_timeout(1_800_000, 60_000)
