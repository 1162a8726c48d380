"""Factories and recording fakes for tests of the execution layer."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from greenworker.app.app import App
from greenworker.broker.delivery import Delivery, Envelope, Settlement
from greenworker.broker.limits.task_rates import RateLimits
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware.base import Middleware, MiddlewareStack
from greenworker.execution.request import Request
from greenworker.execution.revocations import Revocations
from greenworker.protocol.message import TaskMessage, encode_task
from greenworker.protocol.results import ResultMeta, encode_meta
from greenworker.protocol.serialization import encode
from greenworker.settings import Settings
from tests.support.clocks import FakeClock


@dataclass
class RecordingSource:
    """A source that records each settlement, in order."""

    settled: list[tuple[Any, Settlement]] = field(default_factory=list)
    closed: bool = False

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        self.settled.append((delivery.tag, settlement))


class SteppedRun:
    """A run that raises thrown exceptions at its next ``wait``, as a greenlet does."""

    def __init__(self) -> None:
        self.interruptible = False
        self.interrupted: BaseException | None = None
        self.pending: list[BaseException] = []

    def throw(self, exc: BaseException, before: object = None) -> bool:
        self.pending.append(exc)
        return True

    def raise_here(self, exc: BaseException) -> None:
        self.interrupted = exc
        raise exc

    def wait(self) -> None:
        while self.pending and self.interruptible:
            self.raise_here(self.pending.pop(0))


class RecordingPublisher:
    """A publisher that confirms immediately, or raises the first of ``errors``."""

    can_park = True
    blocked: str | None = None

    def __init__(self) -> None:
        self.sent: list[Outgoing] = []
        self.errors: list[Exception] = []
        self.batches: list[int] = []

    def publish(self, messages: Any, timeout: float | None = None) -> None:
        self.batches.append(len(messages))
        if self.errors:
            raise self.errors.pop(0)
        self.sent.extend(messages)

    def replace(self, replacements: list[Replacement], timeout: float | None = None) -> None:
        self.publish([replacement.outgoing for replacement in replacements], timeout)
        for replacement in replacements:
            replacement.delivery.ack()

    def is_empty(self, queue: str) -> bool:
        return False

    def close(self) -> None:
        pass


class RecordingEvents:
    """A fake event dispatcher that records the type and fields of each event."""

    task_events = True

    def __init__(self) -> None:
        self.on_switch: Callable[[], None] = lambda: None
        self.told: list[tuple[str, dict[str, Any]]] = []

    def send_encoded(self, event: str) -> None:
        fields = json.loads(event + "}")
        assert fields.pop("timestamp") > 1e9  # seconds since 1970
        self.send(fields.pop("type"), fields)

    def send(self, kind: str, fields: Mapping[str, Any]) -> None:
        self.told.append((kind, dict(fields)))


class RecordingResults:
    """A result store that encodes like a real one. It calls ``stored`` immediately, or on ``release`` if ``held``."""

    enabled = True

    def __init__(self) -> None:
        self.documents: list[dict[str, Any]] = []
        self.held = False
        self.waiting: list[Any] = []

    def store(self, meta: ResultMeta, stored: Any = None) -> None:
        document = encode_meta(meta)
        encode(document, "json")
        self.documents.append(document)
        if stored is not None:
            self.waiting.append(stored)
        if not self.held:
            self.release()

    def release(self) -> None:
        waiting, self.waiting = self.waiting, []
        for stored in waiting:
            stored()


def make_app() -> App:
    """Return an app with default settings and one task, ``tests.add``."""
    app = App("tests", settings=Settings())

    @app.task(name="tests.add")
    def add(x: int = 0, y: int = 0) -> int:
        return x + y

    return app


def make_request(
    *,
    app: App | None = None,
    task: str = "tests.add",
    task_id: str = "id-1",
    source: RecordingSource | None = None,
    acks_late: bool = True,
    tag: int = 1,
    redelivered: bool = False,
    **message_fields: Any,
) -> Request:
    """Return a request that has just been received."""
    app = app or make_app()
    message = TaskMessage(task_id, task, **message_fields)
    delivery = make_delivery(encode_task(message), source or RecordingSource(), tag=tag, redelivered=redelivered)
    return Request(message, app.tasks[task], delivery, 0.0, acks_late)


def in_force(*middleware: Middleware) -> MiddlewareStack:
    """Return a stack of the given middleware, outermost first."""
    made = MiddlewareStack()
    made.use(middleware)
    return made


def make_executor(kind: type[TaskExecutor] = TaskExecutor, **parts: Any) -> TaskExecutor:
    """Return an executor built from ``parts``, with defaults for the rest."""
    plain = {
        "hostname": "node@host",
        "coroutines": None,
        "middleware": MiddlewareStack(),
        "settler": None,
        "ledger": Ledger(),
        "revocations": Revocations(),
        "on_overdue": lambda request, run, outcome: None,
        "on_stuck": lambda request: None,
        "limits": True,
    }
    return kind(**{**plain, **parts})


def make_delivery(envelope: Envelope, source: RecordingSource, *, tag: int = 1, redelivered: bool = False) -> Delivery:
    return Delivery(tag, "celery", envelope, "", "celery", redelivered, source)


def raising(exc: BaseException) -> Callable[[], None]:
    """Return a task body that raises ``exc``."""

    def body() -> None:
        raise exc

    return body


def start_delays(rates: RateLimits, clock: FakeClock, count: int = 3) -> list[float]:
    """Return the seconds after which ``count`` tasks start that arrive now. The clock stays where it is."""
    rate = rates.by_task.get("tests.add")
    now = at = clock.monotonic()
    delays = []
    for _ in range(count):
        if rate is not None:
            at += max(0.0, rate.delay(at, 1))
            rate.take(at, now)
        delays.append(round(at - now, 3))
    return delays
