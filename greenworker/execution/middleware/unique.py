"""Middleware that maintains the locks of unique tasks. (The sender acquires the lock: app/send/unique.py.)

While a task waits, in its queue or in this worker, its lock lasts for the period in its ``unique`` option. While it
runs, this worker holds the lock with a short lease that it renews, so the lock expires soon after a SIGKILL. The lock
is released before the result is stored, so a caller that has read the result can send the task again.

Every move of the task is recorded in the store, so that senders can detect stale locks (app/send/stale_locks.py).
"""

from __future__ import annotations

import logging
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from greenworker.app.send.unique import claim_in, lock_claim, queue_of, with_own_lock
from greenworker.base.clock import Clock, to_datetime
from greenworker.broker.delivery import Settlement
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.store import RUNNING, TAKEN, WAITING, PermitClaim, TaskLocation
from greenworker.broker.publisher import Outgoing
from greenworker.errors import LimitStoreError
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Outcome, Requeued, Retried
from greenworker.execution.request import Request

logger = logging.getLogger(__name__)

# The lease of a running task's lock, as a fraction of lease_timeout. A killed worker's message is redelivered after
# about two thirds of lease_timeout, usually before the lock expires, so the task keeps its lock.
LEASE = 0.9


class UniqueLocks(Middleware):
    """Renews and releases the locks of requests. Blocks on the store only in their slots."""

    def __init__(self, client: LimitClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock

    def on_received(self, request: Request) -> None:
        claim = lock_claim(request.message, self._clock)
        if claim is not None:
            self._client.acquire(replace(claim, location=TaskLocation(TAKEN, request.delivery.queue)))

    def on_moved(self, outgoing: Outgoing) -> None:
        claim = claim_in(outgoing.envelope)
        if claim is not None:
            # TAKEN, because it may not reach that queue for a long time.
            location = TaskLocation(TAKEN, queue_of(outgoing), -outgoing.delay)
            self._client.acquire(replace(claim, lease=claim.lease + outgoing.delay, location=location))

    def before_run(self, request: Request) -> None:
        claim = lock_claim(request.message, self._clock)
        if claim is None:
            return
        running = self._running_claim(request, claim)
        try:
            answer = self._client.wait(self._client.acquire(running))
        except LimitStoreError as exc:  # the sender's lock still holds
            logger.warning("Task %s: its lock is not renewed while it runs: %s", request, exc)
            return
        if answer.holder == claim.holder:
            self._client.start_renewing(running)
        else:
            logger.info("Task %s lost its lock before it started: %s is a duplicate", request, answer.holder)

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        """Release the lock, unless the task will run again."""
        delay = self._delay(outcome)
        claim = lock_claim(request.message, self._clock, delay)
        if claim is None:
            return
        self._client.stop_renewing(self._running_claim(request, claim))
        after = self._next_claim(request, outcome, delay) if isinstance(outcome, Retried) else claim
        if not outcome.runs_again or after.name != claim.name:
            self._wait(request, self._client.release(claim))
        if not outcome.runs_again:
            return
        state = TAKEN if isinstance(outcome, Retried) else WAITING  # a retry has not been published yet
        waiting = self._client.acquire(
            replace(after, location=TaskLocation(state, _next_queue(request, outcome), -delay))
        )
        if not isinstance(outcome, Requeued):  # a shutdown must not block, least of all the loop
            self._wait(request, waiting)

    def _next_claim(self, request: Request, retried: Retried, delay: float) -> PermitClaim:
        """Return the lock claim of the retry, which may have different arguments."""
        options, message = retried.retry.signature, request.task_context().original_message() or request.message
        args, kwargs = options.get("args", message.args), options.get("kwargs", message.kwargs)
        message = with_own_lock(replace(message, args=args, kwargs=kwargs), request.task, request.task.app.project)
        claim = lock_claim(message, self._clock, delay)
        assert claim is not None
        return claim

    def on_release(self, request: Request) -> None:
        """Record that a requeued task is waiting again. If it never started, no other hook has done so."""
        if request.delivery.settled is not Settlement.REQUEUE:
            return
        claim = lock_claim(request.message, self._clock)
        if claim is not None:
            self._client.acquire(replace(claim, location=TaskLocation(WAITING, _own_queue(request))))

    def _wait(self, request: Request, answer: Future[Any]) -> None:
        try:
            self._client.wait(answer)
        except LimitStoreError as exc:
            logger.warning("Task %s: its lock cannot be released, and will expire: %s", request, exc)

    def _delay(self, outcome: Outcome) -> float:
        """Return the seconds until the task may run again."""
        if not isinstance(outcome, Retried):
            return 0.0
        now = self._clock.utcnow()
        try:
            due_at = to_datetime(outcome.retry.when, now)
        except ValueError:  # the retry cannot be sent either, and settlement logs that
            return 0.0
        return 0.0 if due_at is None else max(0.0, (due_at - now).total_seconds())

    def _running_claim(self, request: Request, claim: PermitClaim) -> PermitClaim:
        lease = self._client.lease_timeout * LEASE
        return replace(claim, lease=lease, location=TaskLocation(RUNNING, request.delivery.queue))


def _next_queue(request: Request, outcome: Outcome) -> str:
    """Return the queue in which the task will run again, or "" if a retry's routing leaves that unknown."""
    if not isinstance(outcome, Retried):
        return _own_queue(request)
    options = outcome.retry.signature
    if options.get("queue") or options.get("exchange") or options.get("routing_key"):
        return options.get("queue") or ""
    return request.delivery.queue


def _own_queue(request: Request) -> str:
    """Return the queue that the message is requeued to, which is a side queue if it was fetched from one."""
    return request.delivery.fetched_from or request.delivery.queue
