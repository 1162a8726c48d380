"""Bounds the time for which the worker holds the only copy of a task's retry or replacement.

The settler publishes these after the run (``publishing``), which usually ends within milliseconds. But the result
backend may hang, a hook may be slow, or the task may catch Retry and go on. If the task was acked early, a kill would
then lose a message that Celery has already sent. So after MAX_HOLD, the message is published while the run goes on.

From then on, the task must not fail with its worker. That would call its errbacks and end its chord.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from weakref import ref

from greenworker.base.clock import Timer
from greenworker.broker.publisher import Replacement
from greenworker.broker.replacer import Addition, Fate, Replacer
from greenworker.celery_compat.requests import CeleryRequest
from greenworker.execution.inflight import RETRY_SENT

MAX_HOLD = 1.0  # seconds


class HeldRetries:
    """Publishes each successor once, for the timer or the settler, whichever asks first. Thread-safe."""

    def __init__(self, replacer: Replacer, timer: Timer) -> None:
        self._replacer = replacer
        self._timer = timer

    def hold(self, request: CeleryRequest) -> None:
        """Note that a running request has a new successor. If it holds none, the task has published that itself."""
        if request.delivery.settled is None:  # after a kill, the broker redelivers the task itself
            return
        if request.fates is None:
            request.fates = {}
        if request.trace.successors:
            self._timer.call_later(MAX_HOLD, partial(self._on_overdue, ref(request)))
        else:
            _record(request, Fate.PUBLISHED)

    def put(self, request: CeleryRequest, entry: Addition | Replacement, done: Callable[[Fate], None]) -> None:
        """Like ``Replacer.put``, but only wait for a message that is already on its way."""
        if request.fates is None:
            self._replacer.put(entry, done)
            return
        new: Future[Fate] = Future()
        fate = request.fates.setdefault(entry.outgoing, new)
        fate.add_done_callback(lambda known: done(known.result()))
        if fate is new:
            self._replacer.put(entry, fate.set_result)

    def _on_overdue(self, reference: ref[CeleryRequest]) -> None:
        request = reference()
        if request is None:
            return
        for link in request.trace.successors:  # none are left once the settler has taken them
            self.put(request, Addition(request.delivery, link.outgoing), partial(_record, request))


def _record(request: CeleryRequest, fate: Fate) -> None:
    """Tell whoever recovers from a crash of this process that the request's successor is on the broker."""
    entry = request.inflight
    if fate is Fate.PUBLISHED and entry is not None:
        entry.mark(RETRY_SENT)
