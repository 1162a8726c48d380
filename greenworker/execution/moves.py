"""Moves messages that have not run to another place on the broker: to a side queue, or back with a delay.

A move publishes a copy and then acks the original. The ledger remembers that, in case the ack is lost.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from greenworker.base.clock import Clock
from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Fate, Replacer
from greenworker.execution.ledger import DELAYED_HEADER, Ledger
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.request import Request
from greenworker.execution.sequences import Steps, await_redelivery, run_sequence
from greenworker.protocol.debounce import DEBOUNCED
from greenworker.protocol.message import as_sent
from greenworker.protocol.waiting import mark_waiting


class Moves:
    """``give_up`` is the sequence that fails and settles a request whose copy the broker will never accept."""

    def __init__(
        self, ledger: Ledger, clock: Clock, middleware: MiddlewareStack, give_up: Callable[[Request], Steps[None]]
    ) -> None:
        self._ledger = ledger
        self._clock = clock
        self._middleware = middleware
        self._give_up = give_up

    def move_request(self, request: Request, outgoing: Outgoing, mover: Replacer, done: Callable[[Fate], None]) -> None:
        """Move a request that has not run back to the broker as ``outgoing``: parked, or to a side queue.

        ``done``, which must not block, is called if the move is published or refused. In the latter case, the request
        is unsettled and still in the ledger.
        """
        run_sequence(self._move_request(request, outgoing, mover, done))

    def _move_request(
        self, request: Request, outgoing: Outgoing, mover: Replacer, done: Callable[[Fate], None]
    ) -> Steps[None]:
        while True:
            self._notify_moved(outgoing)
            is_unchanged = not (outgoing.delay and DEBOUNCED in outgoing.envelope.headers)
            replacement = Replacement(request.delivery, outgoing, moves=is_unchanged, parks=True)
            fate = yield partial(mover.put, replacement)
            if fate is not Fate.DROPPED:
                break
            waited = yield from await_redelivery(request, replacement.delivery, self._ledger, self._clock)
            outgoing = outgoing.later(waited)
        if fate is Fate.UNSENDABLE:
            yield from self._give_up(request)
            return
        if fate is Fate.PUBLISHED:
            request.settle(Settlement.ACK)  # in case the message was redelivered meanwhile
            # It must not count as finished, because the message will come back, perhaps marked as redelivered.
            self._ledger.remove(request)
            self._remember_move(replacement)
        done(fate)

    def move(self, delivery: Delivery, queue: QueueSpec, mover: Replacer, done: Callable[[Fate], None]) -> None:
        """Move a message to the side queue ``queue``, without decoding it. ``done`` is as in ``move_request``."""
        run_sequence(self._move(delivery, queue, mover, done))

    def _move(self, delivery: Delivery, queue: QueueSpec, mover: Replacer, done: Callable[[Fate], None]) -> Steps[None]:
        envelope = delivery.envelope
        self._ledger.move(delivery, envelope.headers)
        copy = mark_waiting(as_sent(envelope), self._clock.utcnow().timestamp())
        outgoing = Outgoing(copy, queue.name, queue=queue)
        self._notify_moved(outgoing)
        replacement = Replacement(delivery, outgoing, moves=True, parks=True)
        fate = yield partial(mover.put, replacement)
        if fate is Fate.PUBLISHED:
            self._remember_move(replacement)
        elif fate is Fate.UNSENDABLE:
            delivery.requeue()  # it comes back marked as redelivered, and is decoded then
        self._ledger.end_move(delivery)
        if fate in (Fate.PUBLISHED, Fate.REFUSED):
            done(fate)

    def _notify_moved(self, outgoing: Outgoing) -> None:
        for hook in self._middleware.returned.on_moved:
            hook(outgoing)

    def _remember_move(self, replacement: Replacement) -> None:
        delivery = replacement.delivery
        if delivery.settled is not Settlement.ACK:
            return
        envelope = delivery.envelope
        if replacement.outgoing.delay and DELAYED_HEADER in envelope.headers:
            return  # it was parked before, so its copy cannot be told apart from this delivery once it is due
        self._ledger.remember_move(delivery, envelope, self._clock.monotonic())
