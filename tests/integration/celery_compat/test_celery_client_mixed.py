"""A real Celery client sends thousands of varied tasks over RabbitMQ, and each runs as its message specifies.

Each task records its request, which the test compares with what the client sent, so greenworker's own encoder is not
involved. No run is missing or duplicated, and the queues end up empty.
"""

from __future__ import annotations

import random
import statistics
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import kombu.compression
import pytest
import zstandard

from greenworker import App
from greenworker.protocol.results import FAILURE, PENDING, REVOKED, SUCCESS
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import OpenScene
from tests.support.tasks import plain

QUEUES = ("celery", "other")
COMPRESSIONS = (None, "gzip", "zlib", "bzip2", "zstd", "lzma")
SERIALIZERS = ("json", "yaml", "msgpack")
TEXTS = ("plain", "naïve café", "日本語", "🦊" * 3, "a\nb\t\0c", "", "%s {x} \\ \"'", "ø" * 3000)
NEVER = frozenset({PENDING, REVOKED})  # the broker itself drops messages that expire before delivery


@dataclass
class Call:
    """A task that the client sends, and its expected outcome. ``retries`` lists the retry count of each run."""

    task: str
    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    protocol: int = 2
    states: frozenset[str] = frozenset({SUCCESS})
    result: Any = None
    retries: tuple[int, ...] = (0,)
    eta: datetime | None = None
    id: str = field(default_factory=lambda: str(uuid.uuid4()))

    @property
    def said(self) -> dict[str, Any]:
        """The request fields that each run of the task must see."""
        told = self.options.get
        second = self.protocol == 2
        return {
            "task": self.task,
            "args": plain(self.args),
            "kwargs": plain(self.kwargs),
            "priority": told("priority", 0),
            "queue": told("queue", "celery"),
            "headers": told("headers", {}),
            "timelimit": [told("time_limit"), told("soft_time_limit")],
            "ignore_result": second and told("ignore_result", False),
            "correlation_id": self.id,
            "parent_id": None,
            "group": told("group_id"),
        }


def value(chance: random.Random, serializer: str) -> Any:
    """Return a random argument that ``serializer`` supports."""
    common = [
        None,
        chance.choice(TEXTS),
        chance.randint(-(2**62), 2**62),
        chance.random() * 10 ** chance.randint(-300, 300),
        [1, ["two", {"three": None}]],
        {"ключ": [True, False], "": {}},
        [],
    ]
    own = {
        "json": [
            2**200,
            float("inf"),
            uuid.UUID(int=chance.getrandbits(128)),
            Decimal("1.10"),
            datetime(2031, 5, 6, 7, 8, 9, 123456, tzinfo=UTC),
            b"\x00\xff",
        ],
        "yaml": [datetime(2031, 5, 6, 7, 8, 9, 123456, tzinfo=UTC), b"\x00\xff"],
        "msgpack": [b"\x00\xff", 2**63],
    }
    return chance.choice(common + own[serializer])


def echo(chance: random.Random) -> Call:
    serializer = chance.choice(SERIALIZERS)
    args = [value(chance, serializer) for _ in range(chance.randint(0, 4))]
    kwargs = {name: value(chance, serializer) for name in chance.sample(("x", "name", "ünicode", "self_"), 2)}
    task = chance.choice(("tests.told", "tests.told_async"))
    return Call(task, args, kwargs, {"serializer": serializer}, result=[plain(args), plain(kwargs)])


def fail(chance: random.Random) -> Call:
    text = chance.choice(TEXTS)
    return Call("tests.told_and_fails", [text], states=frozenset({FAILURE}), result=LookupError(text))


def flaky(chance: random.Random) -> Call:
    sent, failures = chance.randint(0, 2), chance.randint(0, 4)
    options = {"retries": sent} if sent else {}
    last = max(sent, failures)
    return Call(
        "tests.told_and_retries", [failures], {"a": 1}, options, result=last, retries=tuple(range(sent, last + 1))
    )


def limited(chance: random.Random) -> Call:
    """A task that runs until a time limit stops it. The limits are set only in its message."""
    kind = chance.choice(("hard", "soft", "caught"))
    options = {"time_limit": 0.2} if kind == "hard" else {"soft_time_limit": 0.2, "time_limit": 20.0}
    call = Call("tests.told_and_stuck", [kind == "caught"], {}, options)
    if kind == "caught":
        call.result = "cleaned up"
    else:
        call.states = frozenset({FAILURE})
        call.result = {"hard": "TimeLimitExceeded", "soft": "SoftTimeLimitExceeded"}[kind]
    return call


def due_later(chance: random.Random) -> Call:
    call = echo(chance)
    seconds = chance.uniform(0.2, 4.0)
    call.eta = datetime.now(UTC) + timedelta(seconds=seconds)
    call.options |= {"countdown": seconds} if chance.random() < 0.5 else {"eta": call.eta}
    return call


def expiring(chance: random.Random) -> Call:
    """A task that expires after it runs, before it is sent, or before its ETA."""
    call = echo(chance)
    kind = chance.choice(("in time", "too late", "before it is due"))
    call.options |= {"in time": {"expires": 600}, "too late": {"expires": -5}}.get(
        kind, {"expires": 0.5, "countdown": 2.0}
    )
    if kind != "in time":
        call.states, call.retries = NEVER, ()
    return call


KINDS: dict[Callable[[random.Random], Call], int] = {
    echo: 62,
    fail: 7,
    flaky: 8,
    limited: 5,
    due_later: 10,
    expiring: 8,
}


def calls(count: int, seed: int = 20_260_101) -> Iterator[Call]:
    """Yield ``count`` calls. Apart from ids and times, they depend only on the seed."""
    chance = random.Random(seed)
    for make in chance.choices(list(KINDS), list(KINDS.values()), k=count):
        call = make(chance)
        call.protocol = 1 if chance.random() < 0.3 else 2
        options = call.options
        options.setdefault("serializer", chance.choice(SERIALIZERS))
        options["compression"] = chance.choice(COMPRESSIONS)
        if chance.random() < 0.3:
            options["queue"] = "other"
        if chance.random() < 0.3:
            options["priority"] = chance.randint(0, 9)
        if chance.random() < 0.3:
            options["headers"] = {"tenant": chance.choice(TEXTS), "nested": {"n": [1, 2]}, "x-trace": chance.random()}
        if chance.random() < 0.2:
            options["ignore_result"] = True
        if chance.random() < 0.1:
            options["group_id"] = str(uuid.uuid4())
        yield call


def check_run(call: Call, line: dict[str, Any], number: int) -> None:
    """Compare one run with what the client sent. ``number`` is its index among the task's runs."""
    said = call.said
    assert {name: line[name] for name in said} == said, call
    # Protocol 1 has no root_id field. A retry uses protocol 2, so it is the first message to have one.
    assert line["root_id"] in ([call.id] if call.protocol == 2 else [call.id, None]), call
    if call.eta is not None:
        assert line["at"] >= call.eta.timestamp() - 0.005, f"{call} ran before it was due"
    elif number == 0 and "countdown" not in call.options:
        assert line["eta"] is None, call
    if "expires" in call.options:
        assert line["expires"] is not None, call


def check_result(call: Call, app: App) -> str:
    """Compare the stored result with the expected one, and return its state."""
    found = app.AsyncResult(call.id)
    if call.protocol == 2 and call.options.get("ignore_result"):
        assert found.state == PENDING, call
        return "ignored"
    assert found.state in call.states, f"{call} is {found.state}: {found.result!r}"
    if found.state == FAILURE and isinstance(call.result, str):
        assert type(found.result).__name__ == call.result, call
    elif found.state == FAILURE:
        assert repr(found.result) == repr(call.result), call
        assert "tasks.py" in (found.traceback or ""), call
    elif found.state == SUCCESS:
        assert found.result == call.result, call
    return found.state


@pytest.fixture(scope="module", autouse=True)
def zstd_as_kombu_has_it() -> None:
    """Register zstd under kombu's name and content type, if kombu has found no implementation."""
    if "zstd" not in kombu.compression._aliases:
        compress, decompress = zstandard.ZstdCompressor().compress, zstandard.ZstdDecompressor().decompress
        kombu.compression.register(compress, decompress, "application/zstd", aliases=["zstd"])


@pytest.mark.environment("count")
@pytest.mark.full
@pytest.mark.timeout(240)
@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])
@pytest.mark.parametrize("count", [500, pytest.param(10_000, marks=pytest.mark.full)])
def test_every_task_runs_as_its_message_specifies(pool: str, count: int, open_scene: OpenScene) -> None:
    worker = {"pool": pool, "concurrency": 50, "queues": ", ".join(QUEUES), "deferred_limit": 40}
    accept = {"accept": ", ".join(SERIALIZERS)}
    scene = open_scene("rabbitmq", results=True, worker=worker, broker=accept, log={"level": "WARNING"})
    sent: list[Call] = []
    # No confirms: one round trip per message would make the client the bottleneck. A clean close loses nothing.
    settings: dict[str, Any] = {"broker_transport_options": {}, "task_queues": None}
    clients = {protocol: scene.new_celery(task_protocol=protocol, **settings) for protocol in (1, 2)}
    with scene.worker() as running:
        for call in calls(count):
            clients[call.protocol].send_task(call.task, call.args, call.kwargs, task_id=call.id, **call.options)
            sent.append(call)
        runs_due = sum(len(call.retries) for call in sent)
        wait_until(lambda: len(scene.journal.lines()) >= runs_due, 120.0, f"{runs_due} runs")
        assert running.stop() == 0

    lines = defaultdict(list)
    for line in scene.journal.lines():
        lines[line["id"]].append(line)
    assert set(lines) <= {call.id for call in sent}
    for call in sent:
        runs = lines[call.id]
        assert tuple(line["retries"] for line in runs) == call.retries, call
        for number, line in enumerate(runs):
            check_run(call, line, number)
    late = [lines[call.id][0]["at"] - call.eta.timestamp() for call in sent if call.eta is not None]
    # ETAs beyond deferred_limit wait on the broker, whose resolution is one second.
    speed.at_most(statistics.median(late), 1.5, "median seconds that ETA tasks are late")

    states = Counter(check_result(call, scene.client) for call in sent)
    assert states[SUCCESS] > count / 3
    assert states[FAILURE] > count / 20
    assert states["ignored"] > count / 20
    for queue in QUEUES:
        assert scene.waiting(queue) == 0
