"""Bad messages: each is reported with what came and what was expected, none is lost, and the worker keeps running.

The tests publish them with plain kombu, as a faulty client would, and read the dead-letter queues with it.
"""

from __future__ import annotations

import json
import pickle
import re
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import kombu
import msgpack
import pytest
import redis

from greenworker.errors import MalformedMessage
from greenworker.protocol.results import FAILURE
from tests.support.broker.dead_letters import RawDeadLetter, wait_dead_letters
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

pytestmark = pytest.mark.quick_cases("redis")

JSON = "application/json"
MEGABYTE = 1_000_000


@dataclass
class Bad:
    """An invalid task message: what is published, and the expected dead-letter reason."""

    reason: str  # a regular expression
    body: Any = "[[], {}, {}]"
    headers: Mapping[str, Any] = field(default_factory=dict)
    content_type: str | None = JSON
    content_encoding: str | None = "utf-8"
    kind: str = "malformed"


def saying(**headers: Any) -> dict[str, Any]:
    """Return protocol 2 headers with these overrides."""
    return {"id": "an-id", "task": "tests.add", "lang": "py", **headers}


def first_protocol(**fields: Any) -> str:
    """Return a protocol 1 body."""
    return json.dumps({"task": "tests.add", "id": "an-id", "args": [1], "kwargs": {}, **fields})


BAD: Mapping[str, Bad] = {
    "no JSON": Bad(r"body: expected application/json, but .*; got b'not json at all'", "not json at all", saying()),
    "empty": Bad(r"body: expected", "", saying()),
    "cut off": Bad(r"body: expected .*json", '[[1], {"x": ', saying()),
    "not UTF-8": Bad(r"body: expected .*utf-8", b"[[\xff\xfe], {}, {}]", saying()),
    "a number": Bad(r"body: expected \[args, kwargs, embed\], got 42", "42", saying()),
    "two parts": Bad(r"body: expected \[args, kwargs, embed\], got", "[[], {}]", saying()),
    "nested too deep": Bad(r"body: .*(depth|levels of nesting)", "[" * 5000 + "]" * 5000, saying()),
    "nested deeper than allowed": Bad(
        r"body: expected at most 50 levels of nesting \(\[worker\] max_depth\), got more",
        f"[{'[' * 60}{']' * 60}, {{}}, {{}}]",
        saying(),
    ),
    "too many headers": Bad(
        r"headers: expected at most 100, got 1\d\d \(\[worker\] max_headers\)",
        headers=saying(**{f"x-{number}": number for number in range(100)}),
    ),
    "no task": Bad(
        r"no task: expected the header 'task' .*; got headers \[('x', 'case'|'case', 'x')\]", headers={"x": 1}
    ),
    "no headers at all": Bad(r"no task: expected the header 'task'", "[]"),
    "task is a number": Bad(r"task: expected text, got 7", headers=saying(task=7)),
    "task is empty": Bad(r"task: expected non-empty text", headers=saying(task="")),
    "id is missing": Bad(r"id: expected non-empty text, got nothing", headers={"task": "tests.add"}),
    "id is a list": Bad(r"id: expected text, got \['x'\]", headers=saying(id=["x"])),
    "id is too long": Bad(r"id: expected at most 255 bytes", headers=saying(id="x" * 300)),
    "id has a line break": Bad(r"id: expected text without control characters", headers=saying(id="1\nERROR forged")),
    "args are a mapping": Bad(r"args: expected a list, got \{'x': 1\}", '[{"x": 1}, {}, {}]', saying()),
    "args are text": Bad(r"args: expected a list, got 'abc'", '["abc", {}, {}]', saying()),
    "kwargs are a list": Bad(r"kwargs: expected a mapping, got \[1\]", "[[], [1], {}]", saying()),
    "ETA is no date": Bad(r"eta: expected an ISO 8601 date, got 'tomorrow'", headers=saying(eta="tomorrow")),
    "expires is no date": Bad(r"expires: expected an ISO 8601 date, got '31.12.'", headers=saying(expires="31.12.")),
    "retries are text": Bad(r"retries: expected an integer .*, got '3'", headers=saying(retries="3")),
    "retries are negative": Bad(r"retries: expected an integer .*, got -1", headers=saying(retries=-1)),
    "timelimit is a number": Bad(r"timelimit: expected \[hard, soft\], got 5", headers=saying(timelimit=5)),
    "protocol 1, args are text": Bad(r"args: expected a list, got 'abc'", first_protocol(args="abc")),
    "protocol 1, ETA is no date": Bad(r"eta: expected an ISO 8601 date, got 'soon'", first_protocol(eta="soon")),
    "unknown task": Bad(
        r"no task is named 'tests\.ad' .*did you mean .*'tests\.add'",
        headers=saying(task="tests.ad"),
        kind="unknown",
    ),
    "pickle": Bad(
        r"'application/x-python-serialize' is not accepted: \[broker\] accept lists json",
        pickle.dumps([[], {}, {}]),
        saying(),
        "application/x-python-serialize",
        "binary",
    ),
    "yaml": Bad(r"yaml.*\[broker\] accept", "[[], {}, {}]", saying(), "application/x-yaml"),
    "msgpack": Bad(
        r"msgpack.*\[broker\] accept", msgpack.dumps([[], {}, {}]), saying(), "application/x-msgpack", "binary"
    ),
    "a content type nobody knows": Bad(r"application/x-teapot", "[[], {}, {}]", saying(), "application/x-teapot"),
    "an encoding nobody knows": Bad(r"teapot", b"[[], {}, {}]", saying(), JSON, "teapot"),
    "a compression nobody knows": Bad(
        r"compression 'teapot': .* expected one of .*gzip", headers=saying(compression="teapot")
    ),
    "not what it was compressed with": Bad(
        r"application/x-bz2", zlib.compress(b"[[], {}, {}]"), saying(compression="application/x-bz2"), JSON, "binary"
    ),
    "decompresses to more than it may": Bad(
        rf"at most {16 * 2**20} bytes",
        zlib.compress(b" " * 20 * MEGABYTE, 1),
        saying(compression="application/x-gzip"),
        JSON,
        "binary",
    ),
    "too large": Bad(
        rf"body: expected at most {16 * 2**20} bytes .*max_body_bytes.*, got {17 * MEGABYTE}",
        "x" * 17 * MEGABYTE,
        saying(),
    ),
}


def publish(url: str, bad: Bad, queue: str = "celery", **headers: Any) -> None:
    with kombu.Connection(url) as connection, connection.channel() as channel:
        producer = kombu.Producer(channel)
        producer.publish(
            bad.body,
            routing_key=queue,
            content_type=bad.content_type,
            content_encoding=bad.content_encoding,
            headers={**bad.headers, **headers},
        )


def goes_on(scene: Scene) -> bool:
    """Return whether the worker still runs tasks."""
    return bool(scene.run("add", 1, 1) == 2)


@pytest.fixture(scope="module", params=["sqlite", "rabbitmq", "redis"])
def scene(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    bounds = {"max_body_bytes": "16MiB", "max_headers": 100, "max_depth": 50}
    worker = {"concurrency": 4, "queues": "celery, careless", **bounds}
    careless = {"queue careless": {"dead_letter": "no"}}
    with open_module_scene(request.param, results=True, worker=worker, log={"format": "text"}, **careless) as scene:
        [started] = scene.start("worker")
        yield scene
        assert started.stop() == 0


def test_bad_messages_go_to_the_dead_letter_queue(scene: Scene) -> None:
    """They arrive unchanged and with a reason. Valid messages in between still run."""
    for number, (name, bad) in enumerate(BAD.items()):
        publish(scene.url, bad, case=name)
        if number % 10 == 0:
            assert goes_on(scene)
    letters = {letter.headers["case"]: letter for letter in wait_dead_letters(scene.url, len(BAD))}
    assert set(letters) == set(BAD)
    for name, bad in BAD.items():
        check_letter(name, bad, letters[name])
    for setting in ("max_body_bytes", "max_headers", "max_depth"):
        line = scene.workers[0].wait_for_line(
            rf"Moving message from queue celery .*expected at most .*\[worker\] {setting}"
        )
        assert "ERROR" in line and "to celery.dead" in line
    assert goes_on(scene)


def test_malformed_message_stores_failure_for_its_caller(scene: Scene) -> None:
    publish(scene.url, Bad("", '["abc", {}, {}]', saying(id="waited-for")))
    with pytest.raises(MalformedMessage, match="args: expected a list, got 'abc'"):
        scene.client.AsyncResult("waited-for").get(timeout=20)
    wait_dead_letters(scene.url, 1)


@pytest.mark.parametrize("scene", ["redis"], indirect=True)
def test_garbage_in_redis_queue_is_dead_lettered(scene: Scene) -> None:
    """Redis accepts any data. Data that is not even a kombu message is dead-lettered unchanged."""
    garbage = [b"[" * 5_000, b"\xff\xfe", b'{"body": 7, "headers": {}, "properties": {}}', b"{}"]
    with redis.Redis.from_url(scene.url) as client:
        client.rpush("celery", *garbage)
    assert {letter.body for letter in wait_dead_letters(scene.url, len(garbage))} == set(garbage)
    assert goes_on(scene)


def check_letter(name: str, bad: Bad, letter: RawDeadLetter) -> None:
    headers = letter.headers
    reason = headers["x-greenworker-reason"]
    assert re.search(bad.reason, reason), f"{name}: {reason}"
    assert headers["x-greenworker-kind"] == bad.kind, name
    assert headers["x-greenworker-queue"] == "celery", name
    assert headers["x-greenworker-hostname"].startswith("worker@"), name
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]+\+00:00", headers["x-greenworker-at"]), name
    assert {key: headers[key] for key in bad.headers} == dict(bad.headers), name
    assert letter.content_type == bad.content_type, name
    body = bad.body if isinstance(bad.body, bytes) else bad.body.encode()
    if name == "decompresses to more than it may" and letter.body != body:  # kombu unpacks it for some transports
        body = zlib.decompress(body)
    assert letter.body == body, name


def test_a_dead_letter_is_logged(scene: Scene) -> None:
    publish(scene.url, Bad("", "{broken", saying()), case="logged")
    wait_dead_letters(scene.url, 1)
    line = scene.workers[0].wait_for_line(r"Moving message from queue celery \(malformed\) to celery\.dead: .*broken")
    assert "ERROR" in line


def test_bad_message_is_logged_and_dropped_if_dead_letters_are_disabled(scene: Scene) -> None:
    """The queue has ``dead_letter = no``."""
    publish(scene.url, Bad("", "{careless", saying()), queue="careless")
    line = scene.workers[0].wait_for_line(
        r"Dropping message from queue careless \(malformed\) .*dead_letter.*: .*careless"
    )
    assert "ERROR" in line
    assert goes_on(scene)


def test_wrong_arguments_fail_task_with_type_error(scene: Scene) -> None:
    """The message is valid. The call fails, and the client gets the error."""
    result = scene.call("add", 1, 2, 3, kwargs={"q": 4})
    with pytest.raises(TypeError, match=r"add\(\)"):
        result.get(15)


@pytest.mark.parametrize("how", ["return", "raise"])
def test_unencodable_result_or_exception_is_stored_as_failure(scene: Scene, how: str) -> None:
    result = scene.call("unencodable", how)
    stored = result.get(15, propagate=False)
    assert result.state == FAILURE
    if how == "return":
        assert type(stored).__name__ == "UnstorableResultError"
        assert re.search(r"<object object at .*cannot be encoded as json", str(stored))
        scene.workers[0].wait_for_line(rf"tests\.unencodable\[{result.id}\]: its result cannot be stored")
    else:
        assert type(stored).__name__ == "ShopError"
        assert re.search(r"<object object at 0x", str(stored))
        assert "in unencodable" in (result.traceback or "")


@pytest.mark.parametrize("broker", ["rabbitmq", "sqlite"])
@pytest.mark.full
def test_max_body_bytes_applies_to_bodies_of_100_megabytes(broker: str, open_scene: OpenScene) -> None:
    """A body within the limit runs. A larger one is dead-lettered in full."""
    worker = {"max_body_bytes": "100MiB", "concurrency": 2}
    scene = open_scene(broker, worker=worker)
    with scene.worker(broker={"publish_timeout": "30s"}) as running:
        for megabytes in (100, 110):
            text = "x" * megabytes * MEGABYTE
            publish(scene.url, Bad("", f'[["{text}"], {{}}, {{}}]', saying(task="tests.size", id=str(megabytes))))
        [note] = scene.wait_notes(1, "100", timeout=40.0)
        assert note["size"] == 100 * MEGABYTE
        (letter,) = wait_dead_letters(scene.url, 1, timeout=40.0)
        assert letter.headers["id"] == "110"
        assert re.search(
            r"body: expected at most 104857600 bytes .*max_body_bytes", letter.headers["x-greenworker-reason"]
        )
        assert len(letter.body) == 110 * MEGABYTE + len('[[""], {}, {}]')
        assert running.stop() == 0
    assert not scene.notes("110")


@pytest.mark.full
def test_deleted_queue_is_redeclared(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", worker={"queues": "celery, other"})
    with scene.worker() as worker:
        with kombu.Connection(scene.url) as connection:
            connection.default_channel.queue_delete("other")
        worker.wait_for_line(r"\bother\b.*(vanish|delet|gone|cancel)")
        wait_until(lambda: exists(scene.url, "other"), what="the queue is there again")
        for queue in ("celery", "other"):
            scene.wait_notes(1, *scene.send("add", 1, queue=queue))
        assert worker.stop() == 0


def exists(url: str, queue: str) -> bool:
    with kombu.Connection(url) as connection:
        try:
            connection.default_channel.queue_declare(queue, passive=True)
        except connection.channel_errors:
            return False
    return True
