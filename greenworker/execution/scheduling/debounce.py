"""The dispatcher of a worker that has tasks with ``debounce``. Other workers do not import this.

Rules:

* A call waits for its quiet time as for an ETA: unacked, and before the scheduler, so that it holds no slot or permit.
* Only an answer of the store drops a call (broker/limits/debounce.py). If there is none, the call runs.
"""

from __future__ import annotations

import functools
import logging
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from greenworker.broker.delivery import Delivery, Settlement
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.debounce import RUN, Debounce, DebouncedCall, DebounceDecision, decide_all
from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError
from greenworker.execution.outcome import Revoked
from greenworker.execution.request import Move, Request, Stage
from greenworker.execution.scheduling.dispatch import MAX_DEFERRAL, Dispatcher
from greenworker.protocol.debounce import DEBOUNCED, is_plain_call
from greenworker.protocol.redelivery import SENT_AGAIN

logger = logging.getLogger(__name__)

# Seconds for which a call with a long quiet time stays in memory before it is parked. Most are superseded by then.
FIRST_DEFERRAL = MAX_DEFERRAL / 2


class DebouncingDispatcher(Dispatcher):
    """Runs in the consumer loop, except for ``_ask_store``. ``rules`` are by task name."""

    def __init__(self, rules: Mapping[str, Debounce], client: LimitClient, **services: Any) -> None:
        super().__init__(**services)
        self._rules = rules
        self._client = client
        self._questions: deque[tuple[str, Request, DebouncedCall]] = deque()  # the client's thread takes them
        # These wait for the store's answer. They do not count as deferred, or a slow store would raise the prefetch.
        self._asking: set[Request] = set()
        self._latest: dict[str, Request] = {}  # by key: the request that waits here for its quiet time
        self._keys: dict[Request, str] = {}  # the reverse
        self._warned: set[tuple[str, str]] = set()

    def admit(self, request: Request) -> None:
        rule = self._rules.get(request.name)
        if rule is None or not self._may_wait(request, rule):
            super().admit(request)
            return
        try:
            key = _key_of(request, rule)
        except EncodeError as exc:
            self._warn_once(request, "runs without debounce: %s", exc)
            super().admit(request)
            return
        self._questions.append((key, request, _call_of(request, rule)))
        self._asking.add(request)
        request.move(Move.DEFER)
        if len(self._questions) == 1:
            self._client.call(self._ask_store)

    def requeue_pending(self, settlement: Settlement = Settlement.REQUEUE) -> None:
        """Mark the calls in their quiet time as redelivered. A new call with a known id would run at once."""
        for request in self._cancel_pending(self._is_debouncing):
            self._requeue(request)
        super().requeue_pending(settlement)

    def requeue_from(self, queue: str, settlement: Settlement) -> None:
        """See ``requeue_pending``."""

        def matches(request: Request) -> bool:
            return request.delivery.queue == queue and self._is_debouncing(request)

        for request in self._cancel_pending(matches):
            self._requeue(request)
            self._remember_released(request)
        super().requeue_from(queue, settlement)

    def _is_debouncing(self, request: Request) -> bool:
        return request in self._keys or request in self._asking

    def _may_wait(self, request: Request, rule: Debounce) -> bool:
        message = request.message
        has_come_for_permit = bool(request.delivery.side_queue)
        if has_come_for_permit or not is_plain_call(message) or self._revocations.covers(message, request.delivery):
            return False
        if message.expires is not None and request.stage is Stage.RECEIVED:
            seconds_left = (message.expires - self._clock.utcnow()).total_seconds()
            if seconds_left < 2 * rule.quiet:
                return False
        return rule.key.value(message.args, message.kwargs, message.headers) is not None

    def _ask_store(self) -> None:
        """Have all waiting questions answered. Runs in the thread of LimitClient, which logs the store's errors."""
        requests: dict[str, list[Request]] = {}
        calls: dict[str, list[DebouncedCall]] = {}
        while self._questions:
            key, request, call = self._questions.popleft()
            requests.setdefault(key, []).append(request)
            calls.setdefault(key, []).append(call)
        if not calls:
            return
        decisions = {key: [RUN] * len(each) for key, each in calls.items()}
        try:
            decisions = decide_all(self._client.store, calls, self._clock.utcnow().timestamp())
        finally:
            self._call_soon(functools.partial(self._on_answers, requests, decisions))

    def _on_answers(
        self, requests: Mapping[str, list[Request]], decisions: Mapping[str, list[DebounceDecision]]
    ) -> None:
        for key, of_key in requests.items():
            for request, decision in zip(of_key, decisions[key], strict=True):
                if request in self._asking:  # otherwise it was requeued, revoked or purged meanwhile
                    self._asking.remove(request)
                    self._carry_out(key, request, decision)

    def _carry_out(self, key: str, request: Request, decision: DebounceDecision) -> None:
        if decision.delay:
            self._wait(key, request, decision.delay)
            return
        if decision.successor:
            request.stopping = Revoked(f"superseded by {decision.successor}")
        if decision.differs:
            self._warn_once(
                request,
                "is superseded by %s, which has the same key but other arguments. If both calls must run, remove "
                "`per ...` from the task's debounce",
                decision.successor,
            )
        super().admit(request)

    def _wait(self, key: str, request: Request, delay: float) -> None:
        previous = self._latest.get(key)
        if previous is not None and previous.id == request.id:  # two copies of a message must not wake each other
            self._defer(request, delay)
            return
        if previous is not None:
            self._on_due(previous)  # it learns now that it is superseded, so that a burst does not fill the memory
        if self._clock.monotonic() < request.received_at + FIRST_DEFERRAL:
            delay = min(delay, FIRST_DEFERRAL)
        self._defer(request, delay)
        if request.stage is Stage.DEFERRED:  # otherwise it is parked
            self._latest[key] = request
            self._keys[request] = key

    def _on_due(self, request: Request) -> None:
        if request not in self._asking:  # its timer may have fired just before it was woken
            super()._on_due(request)

    def _end_deferral(self, request: Request) -> None:
        if request in self._asking:
            self._asking.remove(request)
            return
        if request in self._keys:
            del self._latest[self._keys.pop(request)]
        super()._end_deferral(request)

    def _move(self, request: Request, outgoing: Outgoing) -> None:
        if request.name in self._rules:
            headers = {**outgoing.envelope.headers, DEBOUNCED: True}
            outgoing = replace(outgoing, envelope=replace(outgoing.envelope, headers=headers))
        super()._move(request, outgoing)

    def _warn_once(self, request: Request, text: str, detail: object) -> None:
        if (request.name, text) not in self._warned:
            self._warned.add((request.name, text))
            logger.warning("Task %s %s. This is logged once for each task name", request, text % detail)


def unless_debounced(names: frozenset[str], set_aside: Callable[[Delivery], bool], delivery: Delivery) -> bool:
    """Call ``set_aside`` (see TaskServices) for other tasks only: calls in a side queue are no longer debounced."""
    name = delivery.envelope.headers.get("task")
    is_debounced = isinstance(name, str) and name in names
    return not is_debounced and set_aside(delivery)


def _key_of(request: Request, rule: Debounce) -> str:
    """Return what the calls that may supersede each other have in common. Raise EncodeError.

    Calls on different queues or with different priorities overtake each other, so the last to arrive may be the oldest.
    And a call that may expire cannot stand in for one that must run.
    """
    message = request.message
    digest = rule.key.of(message.task, message.args, message.kwargs, message.headers)
    return f"{digest}:{request.delivery.queue}:{message.priority or 0}:{message.expires is None:d}"


def _call_of(request: Request, rule: Debounce) -> DebouncedCall:
    message = request.message
    try:
        arguments = rule.all_arguments.of(message.task, message.args, message.kwargs, {})
    except EncodeError:  # pickled objects cannot be compared, which only costs a warning
        arguments = ""
    was_parked = DEBOUNCED in message.headers or bool(request.delivery.held_for)
    may_be_old = request.returned or was_parked or SENT_AGAIN in message.headers
    return DebouncedCall(message.id, arguments, request.stage is Stage.RECEIVED and not may_be_old, rule)
