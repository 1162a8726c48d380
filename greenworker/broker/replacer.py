"""Background publishing of the messages that replace deliveries: retries, links and dead letters.

Invariants:

* Neither the consumer loop nor a task's slot waits for a publisher confirm. One thread publishes all pending
  replacements in batches.
* Only ``Publisher.replace`` acks the delivery, once its replacement is confirmed. A failed publish is retried as long
  as we hold the delivery. If its connection is lost, the broker redelivers the original, so the replacement is dropped
  to avoid doing the work twice.
* ``done(fate)`` is called exactly once per replacement.
* A message that cannot be published does not hold up the others, and no publisher error kills the thread, because all
  of the worker's replacements go through it.
* A message that the broker will never accept is abandoned, which the log and the task's outcome report. A refusal that
  an operator can fix, such as a missing permission, is retried with backoff and logged once.
* The prefetch bounds the number of pending replacements of unacked deliveries. Those of early-acked deliveries exist
  only here, so slots apply backpressure by calling ``wait_for_capacity``.
"""

from __future__ import annotations

import dataclasses
import enum
import logging
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from greenworker.base.clock import backoff
from greenworker.base.records import record
from greenworker.base.threads import IDLE_INTERVAL, QueueThread
from greenworker.broker.delivery import Delivery, Settlement
from greenworker.broker.publisher import Outgoing, Publisher, Replacement
from greenworker.errors import EncodeError, PublishError, RefusedError

logger = logging.getLogger(__name__)

BATCH = 1_000  # max replacements per round trip; on RabbitMQ each takes half as long as in a batch of 200
RETRY_DELAY, RETRY_DELAY_MAX = 0.2, 5.0
REFUSED_DELAY, REFUSED_DELAY_MAX = 1.0, 60.0
REFUSED_CHECK_INTERVAL = 1.0  # seconds between checks of the refused messages
STOP_TIMEOUT = 5.0
MAX_ACKED = 2 * BATCH  # slots wait once this many replacements of early-acked deliveries are pending
BACKPRESSURE_INTERVAL, BACKPRESSURE_TIMEOUT = 0.25, 300.0

# What the encoders (ours, json's and py-amqp's) raise for headers or properties that a message cannot hold.
_UNSENDABLE = (EncodeError, struct.error, TypeError, ValueError, OverflowError, RecursionError)


class Fate(enum.Enum):
    """The outcome of a replacement."""

    PUBLISHED = "published"  # and its delivery is acked
    DROPPED = "dropped"  # not published, because we no longer hold the delivery and the broker redelivers it
    UNSENDABLE = "unsendable"  # never published: it cannot be encoded for this broker, or is too large
    REFUSED = "refused"  # not published, and its delivery is still unsettled; only a Mover gives up like that


@record
class Addition:
    """A message published on behalf of a delivery without settling it.

    If a task has several links, the last one replaces the delivery and the others are additions.
    """

    delivery: Delivery
    outgoing: Outgoing


@dataclass(frozen=True, slots=True, eq=False)
class ReplacerEntry:
    """A replacement and the callback for its fate."""

    replacement: Replacement | Addition
    done: Callable[[Fate], None]


type Route = tuple[str, str]  # exchange, routing key


@dataclass(slots=True, eq=False)
class _Refused:
    """The messages that the broker refuses on one route until an operator fixes the cause. ``due_at`` is monotonic."""

    entries: list[ReplacerEntry] = field(default_factory=list)
    delays: Iterator[float] = field(default_factory=lambda: backoff(REFUSED_DELAY, REFUSED_DELAY_MAX))
    due_at: float = 0.0


class Replacer:
    """Accepts replacements from any greenlet or thread and publishes them in its own thread."""

    def __init__(self, publisher: Publisher, retry_delay: float = RETRY_DELAY, *, name: str = "replacer") -> None:
        self._publisher = publisher
        # Failed messages go to the back of the queue, so an unroutable message does not hold up the others.
        self._thread = QueueThread(
            name,
            self._work,
            max_batch=BATCH,
            retry_delays=(retry_delay, RETRY_DELAY_MAX),
            keep_order=False,
            maintenance=self._retry_refused,
        )
        self._refused: dict[Route, _Refused] = {}  # used only by the thread
        self._acked: set[ReplacerEntry] = set()  # pending entries whose delivery was acked early

    def start(self) -> None:
        self._thread.start()

    def put(self, replacement: Replacement | Addition, done: Callable[[Fate], None]) -> None:
        """Queue ``replacement`` for publishing. Its delivery is acked afterwards, unless it is an Addition.

        ``done`` is called with the Fate in the replacer's thread and must not block.
        """
        self._enqueue(ReplacerEntry(replacement, done))

    def _enqueue(self, entry: ReplacerEntry) -> None:
        if entry.replacement.delivery.settled is not None:
            self._acked.add(entry)
        self._thread.put(entry)

    def wait_for_capacity(self) -> None:
        """Wait, for up to BACKPRESSURE_TIMEOUT, while too many replacements of early-acked deliveries are pending.

        Otherwise a broker that delivers messages but accepts none would drain a queue of retrying tasks into memory.
        """
        deadline = time.monotonic() + BACKPRESSURE_TIMEOUT
        while len(self._acked) >= MAX_ACKED and time.monotonic() < deadline:
            time.sleep(BACKPRESSURE_INTERVAL)

    def stop(self) -> None:
        """Flush pending replacements for up to STOP_TIMEOUT. The broker redelivers the originals of the rest."""
        self._thread.stop(STOP_TIMEOUT)

    def _work(self, entries: Sequence[ReplacerEntry]) -> Sequence[ReplacerEntry]:
        batch: list[ReplacerEntry] = []
        for entry in entries:
            delivery = entry.replacement.delivery
            if is_lost(delivery):
                logger.info(
                    "Dropping the replacement of a message from queue %s: the connection was lost, so the broker "
                    "redelivers the original",
                    delivery.queue,
                )
                self._finish(entry, Fate.DROPPED)
            else:
                batch.append(entry)
        return self._replace(batch) if batch else ()

    def _replace(self, batch: Sequence[ReplacerEntry]) -> list[ReplacerEntry]:
        """Publish a batch and return the entries to retry."""
        failed: list[ReplacerEntry] = []
        try:
            self._publisher.replace([as_replacement(entry.replacement) for entry in batch])
        except _UNSENDABLE:
            if len(batch) > 1:
                return list(batch)  # one of them cannot be encoded; batches shrink until it is isolated
            logger.exception(
                "Cannot encode the replacement of a message from queue %s", batch[0].replacement.delivery.queue
            )
            self._finish(batch[0], Fate.UNSENDABLE)
            return []
        except RefusedError as exc:
            left = batch if exc.unpublished is None else _entries_for(batch, exc.unpublished)
            self._on_published([entry for entry in batch if entry not in left])
            return self._isolate_refused(left, exc)
        except Exception as exc:  # drivers raise many types during an outage, and the thread must survive
            failed = list(batch)
            if isinstance(exc, PublishError) and exc.unpublished is not None:
                failed = _entries_for(batch, exc.unpublished)
            logger.warning(
                "Cannot publish %d retries, links or dead letters (the first is for queue %s), retrying: %s",
                len(failed),
                failed[0].replacement.outgoing.routing_key if failed else "none",
                exc,
            )
        self._on_published([entry for entry in batch if entry not in failed])
        return failed

    def _on_published(self, entries: Sequence[ReplacerEntry]) -> None:
        for entry in entries:
            if self._refused and (refused := self._refused.pop(_route(entry), None)) is not None:
                logger.info("The broker accepts messages for %s again", _describe_route(_route(entry)))
                for waiting in refused.entries:
                    self._thread.put(waiting)
            self._finish(entry, _fate(entry.replacement))

    # --- refused messages -------------------------------------------------------------------------------------------

    def _isolate_refused(self, entries: Sequence[ReplacerEntry], refusal: RefusedError) -> list[ReplacerEntry]:
        """Find out which ``entries`` the broker refuses by publishing smaller batches. Return the entries to retry."""
        if not entries:
            return []
        if refusal.final:
            if len(entries) == 1:
                self._abandon(entries[0], refusal)
                return []
            half = len(entries) // 2
            return [*self._replace(entries[:half]), *self._replace(entries[half:])]
        routes: dict[Route, list[ReplacerEntry]] = {}
        for entry in entries:
            routes.setdefault(_route(entry), []).append(entry)
        if len(routes) > 1:
            return [failed for each in routes.values() for failed in self._replace(each)]
        self._retry_later(_route(entries[0]), entries, refusal)
        return []

    def _abandon(self, entry: ReplacerEntry, refusal: RefusedError) -> None:
        outgoing, delivery = entry.replacement.outgoing, entry.replacement.delivery
        logger.error(
            "The follow-up to a message from queue %s %s, because the broker will never accept it: %s",
            delivery.queue,
            "is not published" if outgoing.fallback is None else "is published without its body",
            refusal,
        )
        if outgoing.fallback is None:
            self._finish(entry, Fate.UNSENDABLE)
        else:
            self._acked.discard(entry)
            self.put(dataclasses.replace(entry.replacement, outgoing=outgoing.fallback()), entry.done)

    def _retry_later(self, route: Route, entries: Sequence[ReplacerEntry], refusal: RefusedError) -> None:
        if route not in self._refused:
            logger.warning(
                "Cannot publish retries, links or dead letters to %s; retrying until the broker accepts them: %s",
                _describe_route(route),
                refusal,
            )
        refused = self._refused.setdefault(route, _Refused())
        refused.entries += entries
        refused.due_at = time.monotonic() + next(refused.delays)

    def _retry_refused(self) -> float:
        """Resubmit refused entries that are due or whose connection is lost. Return the seconds until the next call."""
        now = time.monotonic()
        for route, refused in list(self._refused.items()):
            if now < refused.due_at and not any(is_lost(entry.replacement.delivery) for entry in refused.entries):
                continue
            if not refused.entries:  # their connection was lost
                del self._refused[route]
            for entry in refused.entries:
                self._thread.put(entry)
            refused.entries, refused.due_at = [], now + REFUSED_DELAY_MAX
        return REFUSED_CHECK_INTERVAL if self._refused else IDLE_INTERVAL

    def _finish(self, entry: ReplacerEntry, fate: Fate) -> None:
        self._acked.discard(entry)
        try:
            entry.done(fate)
        except Exception:  # an error in one request must not kill the thread that serves them all
            logger.exception("Error after trying to replace a message from queue %s", entry.replacement.delivery.queue)


def is_lost(delivery: Delivery) -> bool:
    """Return whether the delivery's connection is lost, so that the broker will redeliver it."""
    return delivery.settled is None and delivery.channel.closed


def _entries_for(entries: Sequence[ReplacerEntry], messages: Sequence[Outgoing]) -> list[ReplacerEntry]:
    """Return the ``entries`` whose message is in ``messages``."""
    wanted = set(messages)
    return [entry for entry in entries if entry.replacement.outgoing in wanted]


def _route(entry: ReplacerEntry) -> Route:
    return entry.replacement.outgoing.exchange, entry.replacement.outgoing.routing_key


def _describe_route(route: Route) -> str:
    exchange, routing_key = route
    return f"exchange {exchange} with routing key {routing_key}" if exchange else f"queue {routing_key}"


def as_replacement(entry: Replacement | Addition) -> Replacement:
    """Return the Replacement to pass to the publisher.

    An addition becomes the replacement of a copy of its delivery, marked as acked, so the real delivery is untouched.
    """
    if isinstance(entry, Replacement):
        return entry
    return Replacement(dataclasses.replace(entry.delivery, settled=Settlement.ACK), entry.outgoing)


def _fate(published: Replacement | Addition) -> Fate:
    """Return the fate of a replacement for which the publisher raised no error.

    If the delivery is still unsettled, we no longer held it and nothing was published.
    """
    if isinstance(published, Replacement) and published.delivery.settled is None:
        return Fate.DROPPED
    return Fate.PUBLISHED
