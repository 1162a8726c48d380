"""Processes die while using the embedded broker: nothing is lost, or redelivered while its consumer is alive."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from greenworker.broker.source import SourceOptions
from greenworker.broker.sqlite.store import QueueStore
from tests.support.broker.queue_file import Consumer, outgoing, publish
from tests.support.programs import load_program

CONSUME = load_program("sqlite_kill/consume")
PRODUCE = load_program("sqlite_kill/produce")


def spawn(code: str, *args: object) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", code, *map(str, args)], stdout=subprocess.PIPE, text=True)


def lines_of(process: subprocess.Popen[str]) -> list[str]:
    assert process.stdout is not None
    return process.stdout.read().split()


def test_killed_consumers_messages_are_redelivered_only_after_its_lease(tmp_path: Path) -> None:
    path = tmp_path / "queue.db"
    consumer = Consumer(path, prefetch=100)
    consumer.source.stop()
    victim = spawn(CONSUME, path, "hold")
    assert victim.stdout is not None
    assert victim.stdout.readline() == "ready\n"
    publish(path, *[outgoing(str(number)) for number in range(50)])
    held = {victim.stdout.readline().strip() for _ in range(50)}
    assert len(held) == 50
    other = Consumer(path, prefetch=100)
    end = time.monotonic() + 1.6  # more than a lease: it is renewed while its owner lives
    while time.monotonic() < end:
        other.source.pump(0.1)
    assert other.got == []
    victim.send_signal(signal.SIGKILL)
    killed = time.monotonic()
    victim.wait(10)
    deliveries = other.take(50, timeout=20)
    assert {delivery.envelope.body for delivery in deliveries} == held
    assert all(delivery.redelivered for delivery in deliveries)
    assert time.monotonic() - killed < 10
    for closing in (consumer, other):
        closing.close()


def test_frozen_consumer_loses_its_messages_and_receives_new_ones(tmp_path: Path) -> None:
    path = tmp_path / "queue.db"
    stopped = spawn(CONSUME, path, "hold")
    assert stopped.stdout is not None
    assert stopped.stdout.readline() == "ready\n"
    publish(path, outgoing("first"))
    assert stopped.stdout.readline() == "first\n"
    os.kill(stopped.pid, signal.SIGSTOP)
    other = Consumer(path)
    assert other.take(1, timeout=20)[0].redelivered
    os.kill(stopped.pid, signal.SIGCONT)
    other.source.stop()
    publish(path, outgoing("second"))
    assert stopped.stdout.readline() == "second\n"
    stopped.kill()
    stopped.wait(10)
    other.close()


def test_producers_and_consumers_killed_at_random_lose_nothing(tmp_path: Path) -> None:
    path = tmp_path / "queue.db"
    consumer = Consumer(path, prefetch=1_000, options=SourceOptions(lease_timeout=5.0))
    consumers = [spawn(CONSUME, path, "ack")]
    assert consumers[0].stdout is not None
    consumers[0].stdout.readline()
    producers = [spawn(PRODUCE, path, name, 400) for name in "abc"]
    assert producers[0].stdout is not None
    assert producers[0].stdout.readline() == "a-0\n"
    producers[0].kill()
    first = consumers[0].stdout.readline().strip()
    consumers[0].kill()
    consumers.append(spawn(CONSUME, path, "ack"))
    published = {"a-0", *lines_of(producers[0])}
    for producer in producers[1:]:
        published |= set(lines_of(producer))
        assert producer.wait(30) == 0
    assert len(published) > 800
    store = QueueStore(path)
    consumer.source.stop()
    consumer.pump_until(lambda: store.read("SELECT count(*) FROM messages") == [(0,)], timeout=30)
    consumers[1].kill()
    acked = {first, *(line for each in consumers for line in lines_of(each))}
    assert len(published - acked) <= 50  # the killed one acked up to one batch that it had no time to print
    assert store.read("PRAGMA integrity_check") == [("ok",)]
    for process in (*producers, *consumers):
        process.wait(10)
    store.close()
    consumer.close()
