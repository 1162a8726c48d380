"""Large messages: a worker takes as many as its memory bears, and runs them all; small ones it takes as ever."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.greenproc import run_patched
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene, Scene
from tests.support.stretches import STRETCHES, shares

SIZE = 200_000
FIT = 5  # of them are a megabyte


def most_at_once(scene: Scene, ids: list[str]) -> int:
    """How many of these tasks ran at the same time at most."""
    most = running = 0
    for line in scene.journal.lines():
        if line.get("id") in ids:
            running += {"begin": 1, "end": -1}[line["event"]]
            most = max(most, running)
    return most


@pytest.mark.parametrize(
    ("broker", "pool"),
    [
        ("rabbitmq", "gevent"),
        ("redis", "gevent"),
        ("sqlite", "threads"),
        pytest.param("quorum", "gevent", marks=pytest.mark.full),
        pytest.param("rabbitmq", "eventlet", marks=pytest.mark.full),
        pytest.param("redis", "eventlet", marks=pytest.mark.full),
        pytest.param("redis", "solo", marks=pytest.mark.full),
    ],
)
def test_only_as_many_are_taken_as_have_room_also_if_they_come_suddenly(
    open_scene: OpenScene, broker: str, pool: str
) -> None:
    scene = open_scene(broker, worker={"pool": pool, "concurrency": 40, "prefetch_bytes": "1MiB"})
    small = scene.send("carries", "", 0.02, count=120)
    large = scene.send("carries", "x" * SIZE, 0.1, count=25)
    with scene.worker():
        scene.wait_notes(2 * 145, *small, *large, timeout=40)
        assert sorted(scene.ids("end")) == sorted([*small, *large]), "lost, or run twice"
        # RabbitMQ limits their number, which is changed only once it is twice too high.
        assert most_at_once(scene, large) <= (2 * FIT if broker in ("rabbitmq", "quorum") else FIT + 1)
        assert scene.waiting() == 0
        if pool != "solo":
            assert most_at_once(scene, large) > 1
            assert most_at_once(scene, small) > 2 * FIT


SMALL = """
import resource
import time
resource.setrlimit(resource.RLIMIT_AS, (350_000_000, 350_000_000))
from greenworker import App
from tests.support.journal import note
app = App("small")

@app.task(name="small.takes", ignore_result=True)
def takes(text):
    time.sleep(0.02)
    note(event="end")
"""


@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_a_worker_with_350_megabytes_runs_300_tasks_of_one_megabyte(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, app="small:app")
    (scene.folder / "small.py").write_text(SMALL)
    ids = [task_id for _ in range(30) for task_id in scene.send("small.takes", "x" * 1_000_000, count=10)]
    with scene.worker() as worker:
        scene.wait_notes(300, *ids, timeout=50)
        assert sorted(scene.ids("end")) == sorted(ids)
        assert worker.stop() == 0


def test_the_least_limit_of_memory_counts() -> None:
    """The default follows what is left for the process, by whichever limit that is the least."""
    said = run_patched(
        "threads",
        """
import resource
from greenworker.base.memory import bytes_left
before = bytes_left()
resource.setrlimit(resource.RLIMIT_AS, (1_000_000_000, 1_000_000_000))
print(before > 1_000_000_000 > bytes_left() > 500_000_000)
""",
    )
    assert said.endswith("True\n")


@pytest.mark.timing
def test_others_run_while_the_embedded_broker_writes_reads_and_deletes_a_large_one(tmp_path: Path) -> None:
    program = """
from pathlib import Path
from greenworker.broker.publisher import Replacement
from greenworker.broker.sqlite.publisher import SqlitePublisher
from tests.support.queue_file import Consumer, count, outgoing

path, body = Path(sys.argv[1]), b"x" * 20_000_000
consumer, publisher = Consumer(path), SqlitePublisher(path)
with took("write"):
    publisher.publish([outgoing(b"before"), outgoing(body), outgoing(b"after")])
with took("read"):
    before, large, after = consumer.take(3)
assert [each.envelope.body for each in (before, large, after)] == [b"before", body, b"after"]
with took("replace"):
    publisher.replace([Replacement(large, outgoing(body))])
(again,) = consumer.take(1)
with took("delete"):
    again.ack()
    before.ack()
    consumer.source.flush()
assert (count(path), consumer.source.unsettled) == (1, 1)
"""
    found = shares(run_patched("gevent", STRETCHES + program, str(tmp_path / "broker.db")))
    assert found.keys() == {"write", "read", "replace", "delete"}
    assert max(found.values()) < 0.4, found


def test_the_embedded_brokers_file_is_not_closed_under_the_thread_that_writes_a_large_one(tmp_path: Path) -> None:
    program = """
import threading
from pathlib import Path
from greenworker.broker.sqlite.store import QueueStore, Row, StoreOptions
from tests.support.queue_file import count

path = Path(sys.argv[1])
store = QueueStore(path, StoreOptions(create=True))
rows = [Row("celery", 0, "{}", b"x" * 20_000_000)]
began = threading.Event()
def write():
    began.set()  # whoever waits for it goes on when this waits for the native thread
    store.write(lambda tx: store.put(tx, rows), 20_000_000)
writer = threading.Thread(target=write)
writer.start()
assert began.wait(10)
store.close()
print(count(path))
writer.join(10)
"""
    assert run_patched("gevent", program, str(tmp_path / "broker.db")) == "1\n"


@pytest.mark.timing
@pytest.mark.full
def test_others_run_while_the_embedded_broker_purges_or_expires_a_large_one_or_keeps_its_result(tmp_path: Path) -> None:
    program = """
from pathlib import Path
from greenworker.broker.sqlite.dead_queue import SqliteDeadQueue
from greenworker.broker.sqlite.results import SqliteResults
from greenworker.broker.sqlite.store import QueueStore, Row, StoreOptions
from greenworker.protocol.results import ResultMeta
from greenworker.results.record import make_record
from greenworker.results.store import ResultsOptions
from tests.support.queue_file import Consumer, count

path, text = Path(sys.argv[1]), "x" * 20_000_000
consumer, store = Consumer(path), QueueStore(path, StoreOptions())
def put(queue, *bodies, **more):
    store.write(lambda tx: store.put(tx, [Row(queue, 0, "{}", body, **more) for body in bodies]), len(text))

put("q", "small", text, "small", *[text[:2_000_000]] * 10)
with took("purge"):
    assert store.purge("q") == 13
put("q", text.encode(), time_to_live=0)
with took("expire"):
    store.expire()
assert count(path) == 0
put("q", text.encode(), time_to_live=0)
with store.transaction() as tx:
    (claimed,) = store.claim(tx, "q", 1, 10, largest=1_000_000)
with took("expired_when_taken"):
    assert store.with_body(claimed) is None
put("q.dead", b"small", text.encode(), b"small")
dead = SqliteDeadQueue(path, "q.dead")
with took("dead_letters"):
    assert dead.drop(list(dead.letters())) == 3
assert count(path) == 0

results = SqliteResults(path.with_name("results.db"), ResultsOptions(create=True))
results.start()
record = make_record(ResultMeta("id", "SUCCESS", text), "json")
with took("store_result"):
    assert not results.write([record])
with took("read_result"):
    assert results.get("id").result == text
with took("forget_result"):
    results.forget("id")
assert results.get("id") is None
results.stop()
"""
    found = shares(run_patched("gevent", STRETCHES + program, str(tmp_path / "broker.db")))
    assert len(found) == 7
    assert max(found.values()) < 0.5, found


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "sqlite"])
def test_a_message_of_140_megabytes_is_refused(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker, results=True, worker={"max_body_bytes": "200MiB"})  # for the client
    with scene.worker(worker={"max_body_bytes": "128MiB"}):
        sent = scene.call("carries", "x" * 140_000_000, 0)
        wait_until(lambda: scene.waiting("celery.dead") == 1, 60.0)
        assert "max_body_bytes" in str(scene.outcome(sent.id))
        assert scene.run("add", 1, 2) == 3
