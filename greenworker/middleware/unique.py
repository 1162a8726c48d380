"""The locks of unique tasks that this worker has. (The sender takes the lock: app/send/unique.py.)

While a task waits, in its queue or here, its lock lasts for the period in the task's ``unique`` option. While it runs,
this worker holds the lock by a short lease that it renews, so that the lock is free soon after a SIGKILL. The lock is
released before the result can be read, so that whoever has read the result can send the task again.

The store is told wherever the task goes, for the senders of equal calls (app/send/stale_locks.py).
"""

from __future__ import annotations

import logging
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from greenworker.app.send.unique import claim_in, lock_claim, queue_of, with_own_lock
from greenworker.base.clock import Clock, due
from greenworker.broker.delivery import Settlement
from greenworker.broker.publisher import Outgoing
from greenworker.errors import LimitStoreError
from greenworker.execution.middleware import Companion
from greenworker.execution.outcome import Outcome, PutBack, Retried
from greenworker.execution.request import Request
from greenworker.limits.client import LimitCalls
from greenworker.limits.store import RUNS, TAKEN, WAITS, Claim, SideQueue, Work

logger = logging.getLogger(__name__)

# The lease of a running task's lock, as a share of lease_timeout. The message of a killed worker is delivered again
# after about two thirds of lease_timeout. That is usually before the lock is free, so the task keeps its lock.
LEASE = 0.9


class UniqueLocks(Companion):
    """Keeps and frees the locks of requests. Only in their slots it waits for the store."""

    def __init__(self, calls: LimitCalls, clock: Clock) -> None:
        self._calls = calls
        self._clock = clock

    def received(self, request: Request) -> None:
        claim = lock_claim(request.message, self._clock)
        if claim is not None:
            self._calls.take(replace(claim, work=Work(TAKEN, request.delivery.queue)))

    def moved(self, outgoing: Outgoing) -> None:
        claim = claim_in(outgoing.envelope)
        if claim is not None:
            work = Work(TAKEN, queue_of(outgoing), -outgoing.delay)  # for it may take long until it is there
            self._calls.take(replace(claim, lease=claim.lease + outgoing.delay, work=work))

    def began(self, request: Request) -> None:
        claim = lock_claim(request.message, self._clock)
        if claim is None:
            return
        running = self._running(request, claim)
        try:
            answer = self._calls.wait(self._calls.take(running))
        except LimitStoreError as exc:  # the sender's lock still holds
            logger.warning("Task %s: its lock is not renewed while it runs: %s", request, exc)
            return
        if answer.holder == claim.holder:
            self._calls.hold(running)
        else:
            logger.info("Task %s had lost its lock by the time it started: %s is there, too", request, answer.holder)

    def settling(self, request: Request, outcome: Outcome) -> None:
        """Release the lock, unless the task runs again."""
        delay = self._delay(outcome)
        claim = lock_claim(request.message, self._clock, delay)
        if claim is None:
            return
        self._calls.let_go(self._running(request, claim))
        after = self._next_claim(request, outcome, delay) if isinstance(outcome, Retried) else claim
        if not outcome.runs_again or after.name != claim.name:
            self._wait(request, self._calls.give(claim))
        if not outcome.runs_again:
            return
        state = TAKEN if isinstance(outcome, Retried) else WAITS  # the next message is yet to be published
        waiting = self._calls.take(replace(after, work=Work(state, _next_queue(request, outcome), -delay)))
        if not isinstance(outcome, PutBack):  # a shutdown must not wait, and not in the loop
            self._wait(request, waiting)

    def _next_claim(self, request: Request, retried: Retried, delay: float) -> Claim:
        """That of the next try, which may have other arguments."""
        given, message = retried.retry.signature, request.task_context().as_it_came() or request.message
        args, kwargs = given.get("args", message.args), given.get("kwargs", message.kwargs)
        message = with_own_lock(replace(message, args=args, kwargs=kwargs), request.task, request.task.app.project)
        claim = lock_claim(message, self._clock, delay)
        assert claim is not None
        return claim

    def left(self, request: Request) -> None:
        """If it was never started, and goes back to its queue, nobody else has told that."""
        if request.delivery.settled is not Settlement.REQUEUE:
            return
        claim = lock_claim(request.message, self._clock)
        if claim is not None:
            self._calls.take(replace(claim, work=Work(WAITS, _own_queue(request))))

    def _wait(self, request: Request, answer: Future[Any]) -> None:
        try:
            self._calls.wait(answer)
        except LimitStoreError as exc:
            logger.warning("Task %s: its lock is not freed, and runs out by itself: %s", request, exc)

    def _delay(self, outcome: Outcome) -> float:
        """Seconds until the task may run again."""
        if not isinstance(outcome, Retried):
            return 0.0
        now = self._clock.utcnow()
        try:
            due_at = due(outcome.retry.when, now)
        except ValueError:  # the retry cannot be sent either, which is logged there
            return 0.0
        return 0.0 if due_at is None else max(0.0, (due_at - now).total_seconds())

    def _running(self, request: Request, claim: Claim) -> Claim:
        lease = self._calls.lease_timeout * LEASE
        return replace(claim, lease=lease, work=Work(RUNS, request.delivery.queue))


def _next_queue(request: Request, outcome: Outcome) -> str:
    """Where it goes to run again. It may name an exchange, and then that is not known."""
    if not isinstance(outcome, Retried):
        return _own_queue(request)
    given = outcome.retry.signature
    if given.get("queue") or given.get("exchange") or given.get("routing_key"):
        return given.get("queue") or ""
    return request.delivery.queue


def _own_queue(request: Request) -> str:
    """The queue that its message returns to: a side queue, if it was fetched from there."""
    queue, place = request.delivery.queue, request.delivery.routing_key
    return place if place.startswith(SideQueue(queue, "", "").name) else queue
