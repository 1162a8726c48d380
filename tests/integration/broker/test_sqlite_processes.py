"""The embedded broker between processes and under each green library: wake-up, remote control, throughput."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import kombu
import pytest
from kombu.pidbox import Mailbox

import greenworker.broker.sqlite  # noqa: F401 - registers the transport
from greenworker.broker.sql.store import QueueDeclaration
from greenworker.broker.sqlite.publisher import SqlitePublisher
from greenworker.broker.sqlite.store import MessageRow, QueueStore
from tests.support import speed
from tests.support.broker.queue_file import Consumer, outgoing, publish
from tests.support.polling import wait_until
from tests.support.programs import load_program

PATCH = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
    "threads": "",
}

# Prints each message's latency, from the send time in its body. A second greenlet counts to show that it runs too.
LATENCIES = load_program("sqlite_processes/latencies")


def spawn(pool: str, code: str, *args: object) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", f"{PATCH[pool]}\n{code}", *map(str, args)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


@pytest.mark.parametrize("pool", list(PATCH))
def test_idle_worker_wakes_within_milliseconds_without_blocking_greenlets(pool: str, tmp_path: Path) -> None:
    path, count = tmp_path / "queue.db", 40
    worker = spawn(pool, LATENCIES, pool, path, count)
    assert worker.stdout is not None
    assert worker.stdout.readline() == "ready\n"
    publisher = SqlitePublisher(path)
    started = time.monotonic()
    for _ in range(count):
        time.sleep(0.03)  # the test measures waking up from idle
        publisher.publish([outgoing(str(time.monotonic()))])
    found = json.loads(worker.stdout.readline())
    elapsed = time.monotonic() - started
    publisher.close()
    assert worker.wait(30) == 0
    speed.at_most(statistics.median(found["took"]), 0.010, "median seconds to wake up")
    speed.at_least(found["ticks"], elapsed / 0.01 / 10, "ticks of another green thread")


@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_locked_database_does_not_block_green_threads(pool: str, tmp_path: Path) -> None:
    code = load_program("sqlite_processes/locked_database")
    process = spawn(pool, code, tmp_path / "queue.db")
    out, _ = process.communicate(timeout=30)
    speed.at_most(float(out), 0.5, "seconds blocked")  # a busy timeout in C would block for the whole second


PIDBOX = load_program("sqlite_processes/pidbox")


def test_remote_control_reaches_every_node_and_dead_node_queue_is_removed(tmp_path: Path) -> None:
    path = tmp_path / "queue.db"
    nodes = []
    for pool, name in (("threads", "one"), ("gevent", "two")):
        node = spawn(pool, PIDBOX, path, name)
        assert node.stdout is not None
        assert node.stdout.readline() == "ready\n"
        nodes.append(node)
    with kombu.Connection(f"sqlite:///{path}") as connection:
        mailbox = Mailbox("test", type="fanout", connection=connection)
        replies = mailbox.multi_call("ping", timeout=5, limit=2)
        assert sorted(reply[name] for reply in replies for name in reply) == ["one", "two"]
        assert mailbox.call(["two"], "ping", timeout=1) == [{"two": "two"}]
        nodes[0].kill()
        nodes[0].wait(10)
        store = QueueStore(path)

        def is_swept() -> bool:
            mailbox.cast(["two"], "ping")
            return not store.has_queue("one.test.pidbox")

        wait_until(is_swept, 15.0, "the queue of the killed node is gone")
        assert store.has_queue("two.test.pidbox")  # its consumer is alive
        store.close()
    nodes[1].kill()
    nodes[1].wait(10)


def test_thousands_of_messages_are_published_and_acked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The rates are printed but not asserted, because the machine may be shared."""
    path, count = tmp_path / "queue.db", 5_000
    consumer = Consumer(path, prefetch=1_000)
    rates: dict[str, float] = {}
    publisher = SqlitePublisher(path)
    started = time.process_time()
    for _ in range(count // 100):
        publisher.publish([outgoing("x" * 300, headers=None)] * 100)
    rates["publish, batches of 100"] = count / (time.process_time() - started)
    started, done = time.process_time(), 0
    while done < count:
        consumer.source.pump(1.0)
        for delivery in consumer.got:
            delivery.ack()
        done += len(consumer.got)
        consumer.got.clear()
    consumer.source.flush()
    rates["claim and ack"] = count / (time.process_time() - started)
    with kombu.Connection(f"sqlite:///{path}") as connection:
        seen: list[Any] = []

        def receive(message: Any) -> None:
            seen.append(message.delivery_tag)
            message.ack()

        publish(path, *[outgoing('"x"')] * 2_000)
        with connection.Consumer([kombu.Queue("celery")], on_message=receive):
            started = time.process_time()
            while len(seen) < 2_000:
                connection.drain_events(timeout=5)
            rates["kombu consumer, acked one by one"] = 2_000 / (time.process_time() - started)
    store = QueueStore(path)
    assert store.read("SELECT count(*) FROM messages") == [(0,)]
    store.close()
    publisher.close()
    consumer.close()
    with capsys.disabled():
        print("\nembedded broker, messages per CPU second:", ", ".join(f"{k}: {v:,.0f}" for k, v in rates.items()))


@pytest.mark.scale
def test_claim_is_not_slowed_by_million_ready_and_many_parked_messages(tmp_path: Path) -> None:
    path = tmp_path / "queue.db"
    store = QueueStore(path, create=True)
    with store.transaction() as tx:
        store.declare_queue(tx, QueueDeclaration("celery"))

    def claims() -> float:
        best = 1e9
        for _ in range(50):
            started = time.perf_counter()
            store.poll(["celery"])
            with store.transaction() as tx:
                claimed = store.claim(tx, "celery", 1, 20)
                store.remove(tx, [row.tag for row in claimed])
            best = min(best, time.perf_counter() - started)
        return best

    def fill(count: int, delay: float) -> None:
        for _ in range(count // 5_000):
            with store.transaction() as tx:
                store.put(tx, [MessageRow("celery", 0, "{}", "x" * 100, delay)] * 5_000)

    fill(5_000, 0.0)
    small = claims()
    fill(100_000, 3600.0)
    fill(1_000_000, 0.0)
    large = claims()
    store.close()
    assert large < small * 5, (small, large)


def test_each_consumer_has_own_wakeup_file(tmp_path: Path) -> None:
    path = tmp_path / "queue.db"
    one, two, bells = Consumer(path), Consumer(path), path.with_name("queue.db.wake")
    assert len(list(bells.iterdir())) == 2
    one.close()
    two.close()
    assert list(bells.iterdir()) == []
