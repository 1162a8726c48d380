"""Large messages: a worker takes as many as its memory bears, and runs them all; small ones it takes as ever."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.scene import BROKERS, OpenScene, Scene
from tests.support.stretches import STRETCHES, shares
from tests.support.worker import wait_until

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


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_others_wait_for_a_slice_of_a_large_message_not_for_all_of_it(pool: str) -> None:
    """On Redis, kombu's messages are base64, which 100 MB take a second to become."""
    said = run_patched(
        pool,
        """
import threading, time
from greenworker.broker.redis.message import pack, unpack
from greenworker.protocol.message import Envelope

turns = []
def others():
    while True:
        time.sleep(1e-5)  # a timer, which needs more than the turn of a ready greenlet
        turns.append(stage)
stage = ""
threading.Thread(target=others, daemon=True).start()
body = bytes(range(256)) * 100_000
for stage in ("pack", "unpack"):
    raw = pack(Envelope(body, "application/json", "utf-8", {}, {}), "", "q") if stage == "pack" else raw
    same = stage == "pack" or unpack(raw, "q").envelope.body == body
print(same, min(turns.count("pack"), turns.count("unpack")) >= 8)
""",
    )
    assert said == "True True\n"


@pytest.mark.timing
@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_others_run_while_a_large_message_comes_from_redis_and_goes_back(pool: str, redis_url: str) -> None:
    program = """
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import open_link
from greenworker.broker.redis.message import entry_end, pack, read_entry
from greenworker.protocol.message import Envelope

entry = b"[" + pack(Envelope(b"x" * 40_000_000, "text/plain", "utf-8", {}, {}), "", "q") + entry_end("q").encode()
link = open_link(sys.argv[1], ConnectionOptions())
link.ask(("SET", "large", entry), 30)
with took("read"):
    replies = link.call([("GET", "large"), ("DEL", "large")], 30)
assert replies == [entry, 1]
with took("restore"):
    assert len(read_entry(entry).message) > 50_000_000
"""
    # Else glibc may copy what grows once, at 32 MB: no long stop, but a large share of so small a message.
    found = shares(run_patched(pool, STRETCHES + program, redis_url, env={"MALLOC_MMAP_THRESHOLD_": "131072"}))
    assert found["read"] < 0.4
    assert found["restore"] < 0.4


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


@pytest.mark.timing
@pytest.mark.full
def test_others_run_while_a_large_value_is_encoded_packed_signed_or_read() -> None:
    program = """
import gc, json, random
from greenworker.broker.amqp.codec import make_encoder
from greenworker.broker.virtual import decode_message, encode_message
from greenworker.protocol import serialization
from greenworker.protocol.compression import compress, decompress
from greenworker.protocol.message import Envelope
from greenworker.protocol.serialization import check_depth, decode, encode
from greenworker.protocol.signing import sign

thresholds = gc.get_threshold()
gc.disable()
rows = [{"id": number, "list": [number]} for number in range(300_000)]
encoded = encode(rows, "json")
assert encoded[0] == json.dumps(rows).encode()
some = rows[:2_000]
serialization.check_depth = lambda *args, **kwargs: None  # it takes longer than some decoders, and would hide them
for name, value in [("json", rows), ("pickle", rows), ("msgpack", rows), ("yaml", some)]:
    with took(f"write_{name}"):
        body = encode(value, name)
    with took(f"read_{name}"):
        read = decode(*body, [name])
    assert read == value
    del read
with took("check_depth"):
    check_depth(rows, 3, 0)  # as without compiled code
with took("write_yaml_text"):
    encode("x" * 300_000, "yaml")
with took("write_headers"):
    text = encode_message({"headers": {"rows": rows}})
with took("read_headers"):
    read = decode_message(text)
assert read == {"headers": {"rows": rows}} and gc.get_threshold() == thresholds
body = encoded[0][:5_000_000]
with took("pack"):
    packed = compress(body, "bzip2")
with took("unpack"):
    assert decompress(*packed, len(body)) == body
envelope = Envelope(body * 8, "application/json", "utf-8", {}, {})
with took("sign"):
    sign(envelope, ["key"])
with took("frames"):
    frames = make_encoder(1, 131_072).publish(envelope, "", "q", mandatory=True)
"""
    found = shares(run_patched("gevent", STRETCHES + program, env={"MALLOC_MMAP_THRESHOLD_": "131072"}))
    assert len(found) == 16
    assert max(found.values()) < 0.5, found


@pytest.mark.timing
@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "sqlite"])
def test_a_message_of_140_megabytes_is_refused_and_never_stops_the_loop_for_half_a_second(
    open_scene: OpenScene, broker: str
) -> None:
    scene = open_scene(broker, results=True, worker={"max_body_bytes": "200MiB"})  # for the client
    with scene.worker(worker={"max_body_bytes": "128MiB"}, guardian={"block_after": "500ms"}) as worker:
        sent = scene.call("carries", "x" * 140_000_000, 0)
        wait_until(lambda: scene.waiting("celery.dead") == 1, 60.0)
        assert "max_body_bytes" in str(scene.outcome(sent.id))
        assert scene.run("add", 1, 2) == 3
        assert "Nothing else ran" not in worker.output


@pytest.mark.timing
@pytest.mark.full
@pytest.mark.parametrize("broker", BROKERS)
def test_60_megabytes_of_small_objects_never_stop_the_loop_for_half_a_second(
    open_scene: OpenScene, broker: str
) -> None:
    scene = open_scene(broker, results=True)
    rows = [{"id": number, "name": "ä", "list": [1]} for number in range(1_300_000)]
    with scene.worker(guardian={"block_after": "500ms"}) as worker:
        assert scene.call("add", rows, []).get(timeout=120) == rows
        assert scene.run("add", 1, 2) == 3
        assert "Nothing else ran" not in worker.output
