"""A test bench for the Settler, built from real classes and recording fakes."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from greenworker.broker.dead_letters import DeadLetters
from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.broker.publisher import Replacement
from greenworker.broker.replacer import Addition, Fate
from greenworker.execution.interruption import TimedCalls
from greenworker.execution.ledger import Ledger
from greenworker.execution.links import LinkBuilder
from greenworker.execution.middleware.reporting import StartedResults, TaskEvents, TaskLog
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request, Stage
from greenworker.execution.settlement import Settler
from tests.support.clocks import FakeClock
from tests.support.execution.fakes import (
    RecordingEvents,
    RecordingResults,
    RecordingSource,
    in_force,
    make_app,
    make_request,
)


def _nothing(replacement: Replacement | Addition) -> None:
    """Let the message be published."""


class InstantReplacer:
    """A fake replacer that records each message and acks immediately."""

    def __init__(self) -> None:
        self.replacements: list[Replacement | Addition] = []
        self.before: Callable[[Replacement | Addition], Fate | None] = _nothing  # called before each publish

    def put(self, replacement: Replacement | Addition, done: Callable[[Fate], None]) -> None:
        self.replacements.append(replacement)
        fate = self.before(replacement) or Fate.PUBLISHED
        if fate is Fate.PUBLISHED and isinstance(replacement, Replacement):
            replacement.delivery.ack()
        done(fate)

    def wait_for_capacity(self) -> None:
        """Return immediately, because nothing is ever queued."""


class SettlerBench:
    """A settler and its collaborators. Pass ``replacer`` or ``clock`` to override the fakes."""

    def __init__(self, replacer: Any = None, clock: FakeClock | None = None, kind: type[Settler] = Settler) -> None:
        self.app = make_app()
        self.app.results_writer = None  # type: ignore[attr-defined]  # CelerySettler reads it
        self.source = RecordingSource()
        self.results = RecordingResults()
        self.app.use_results(self.results)  # type: ignore[arg-type]
        self.replacer = replacer or InstantReplacer()
        self.ledger = Ledger()
        self.events = RecordingEvents()
        self.clock = clock = clock or FakeClock()
        self.middleware = in_force(
            TaskLog(logging.INFO),
            TaskEvents(self.events),  # type: ignore[arg-type]
            StartedResults(self.app.tasks, self.results, "node@host"),  # type: ignore[arg-type]
        )
        errbacks = TimedCalls(None, 0.0, limits=False)  # type: ignore[arg-type]
        self.settler = kind(
            links=LinkBuilder(self.app, self.results, clock=clock, errbacks=errbacks),  # type: ignore[arg-type]
            app=self.app,
            results=self.results,  # type: ignore[arg-type]
            replacer=self.replacer,  # type: ignore[arg-type]
            dead_letters=DeadLetters(
                self.replacer,
                self.ledger,  # type: ignore[arg-type]
                {"celery": QueueSpec("celery")},
                clock,
                "node",
            ),
            ledger=self.ledger,
            clock=clock,
            timer=None,  # type: ignore[arg-type]
            middleware=self.middleware,
        )

    def settle(self, outcome: Outcome, *, acks_late: bool = True, **fields: Any) -> Request:
        request = make_request(app=self.app, source=self.source, acks_late=acks_late, **fields)
        self.ledger.add(request)
        request.stage = Stage.RUNNING
        request.run = object()  # type: ignore[assignment]  # it is in a slot
        if not acks_late:
            request.settle(Settlement.ACK)
        self.middleware.refresh()
        for began in self.middleware.new.before_run:
            began(request)
        request.stage = Stage.FINISHED
        self.settler.settle(request, outcome)
        return request

    @property
    def settlements(self) -> list[Settlement]:
        return [settlement for _, settlement in self.source.settled]

    @property
    def states(self) -> list[str]:
        return [document["status"] for document in self.results.documents]
