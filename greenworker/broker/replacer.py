"""Publishes, in the background, the messages that replace deliveries: retries, links, dead letters, postponed tasks.

Rules this file keeps:

* Neither the loop nor a task's slot waits for the broker's confirmation. One thread publishes all replacements that
  wait, together.
* Only ``Publisher.replace`` acks the delivery, after its replacement was confirmed. What could not be published is
  tried again while the delivery is still ours. Once its connection is lost, the broker delivers the original again:
  then the replacement is dropped, or the work would be done twice.
* For each replacement, ``done(fate)`` is called once.
* One message that cannot be published does not hold up the others, and no error of a publisher ends the thread, because
  all replacements of the worker go through it.
* What the broker will never take is given up, and the log and the task's outcome say so. What an operator can mend,
  such as a missing right, is tried again more and more slowly, and the log says so once.
* The prefetch limits how many replacements of unacked deliveries wait. For those of early-acked ones, which exist only
  here, slots apply backpressure by calling ``wait_for_room``.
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

BATCH = 1_000  # most replacements in one round trip; with RabbitMQ each takes half as long as in a batch of 200
RETRY_DELAY, RETRY_DELAY_MAX = 0.2, 5.0
REFUSED_DELAY, REFUSED_DELAY_MAX = 1.0, 60.0
LOOK_INTERVAL = 1.0  # seconds between two looks at what was refused
STOP_TIMEOUT = 5.0
MAX_ACKED = 2 * BATCH  # waiting replacements of early-acked deliveries, from which on slots wait
ROOM_INTERVAL, ROOM_TIMEOUT = 0.25, 300.0

# What encoders raise for headers or properties that do not fit into a message: ours, json's, py-amqp's.
_UNSENDABLE = (EncodeError, struct.error, TypeError, ValueError, OverflowError, RecursionError)


class Fate(enum.Enum):
    """What became of a replacement."""

    PUBLISHED = "published"  # and its delivery acked
    DROPPED = "dropped"  # not published, because its delivery is not ours any more: the broker delivers it again
    UNSENDABLE = "unsendable"  # never published, because it cannot be encoded for this broker, or is too large for it


@record
class Addition:
    """A message that is published because of a delivery, but leaves it unsettled.

    If a task has several links, all but the last one are additions. The last one replaces the delivery.
    """

    delivery: Delivery
    outgoing: Outgoing


@dataclass(frozen=True, slots=True, eq=False)
class _Entry:
    """A replacement, and who wants to know its fate."""

    replacement: Replacement | Addition
    done: Callable[[Fate], None]


Route = tuple[str, str]  # exchange, routing key


@dataclass(slots=True, eq=False)
class _Refused:
    """What the broker does not take on one route until somebody mends that. ``due_at`` is monotonic."""

    entries: list[_Entry] = field(default_factory=list)
    delays: Iterator[float] = field(default_factory=lambda: backoff(REFUSED_DELAY, REFUSED_DELAY_MAX))
    due_at: float = 0.0


class Replacer:
    """Takes replacements from any greenlet or thread, and publishes them in a thread of its own."""

    def __init__(self, publisher: Publisher, retry_delay: float = RETRY_DELAY) -> None:
        self._publisher = publisher
        # Failed messages wait behind all others, so that a message that no queue takes does not hold up the others.
        self._thread = QueueThread(
            "replacer",
            self._work,
            most=BATCH,
            retry_delays=(retry_delay, RETRY_DELAY_MAX),
            failed_first=False,
            upkeep=self._try_refused,
        )
        self._refused: dict[Route, _Refused] = {}  # used by the thread only
        self._acked: set[_Entry] = set()  # unfinished entries whose delivery was acked early

    def start(self) -> None:
        self._thread.start()

    def put(self, replacement: Replacement | Addition, done: Callable[[Fate], None]) -> None:
        """Have ``replacement`` published soon and its delivery acked (not that of an Addition).

        ``done`` is called with its Fate, in the replacer's thread, and must not block.
        """
        entry = _Entry(replacement, done)
        if replacement.delivery.settled is not None:
            self._acked.add(entry)
        self._thread.put(entry)

    def wait_for_room(self) -> None:
        """Wait while too many replacements of early-acked deliveries are unpublished, for up to ROOM_TIMEOUT.

        Otherwise a broker that delivers but takes no messages would move a queue of retrying tasks into this process.
        """
        deadline = time.monotonic() + ROOM_TIMEOUT
        while len(self._acked) >= MAX_ACKED and time.monotonic() < deadline:
            time.sleep(ROOM_INTERVAL)

    def stop(self) -> None:
        """Publish what still waits, for up to STOP_TIMEOUT. For the rest, the broker delivers the originals again."""
        self._thread.stop(STOP_TIMEOUT)

    def _work(self, entries: Sequence[_Entry]) -> Sequence[_Entry]:
        batch: list[_Entry] = []
        for entry in entries:
            delivery = entry.replacement.delivery
            if _is_lost(delivery):
                logger.info(
                    "A replacement of a message of %s is dropped: the connection is lost, so the broker delivers the "
                    "message itself again",
                    delivery.queue,
                )
                self._tell(entry, Fate.DROPPED)
            else:
                batch.append(entry)
        return self._replace(batch) if batch else ()

    def _replace(self, batch: Sequence[_Entry]) -> list[_Entry]:
        """Publish a batch; returns the entries to try again."""
        failed: list[_Entry] = []
        try:
            self._publisher.replace([_as_replacement(entry.replacement) for entry in batch])
        except _UNSENDABLE:
            if len(batch) > 1:
                return list(batch)  # one of them cannot be encoded; batches get smaller until it is alone in one
            logger.exception(
                "A message to replace one of queue %s cannot be encoded", batch[0].replacement.delivery.queue
            )
            self._tell(batch[0], Fate.UNSENDABLE)
            return []
        except RefusedError as exc:
            left = batch if exc.unpublished is None else _of(batch, exc.unpublished)
            self._published([entry for entry in batch if entry not in left])
            return self._sort_out(left, exc)
        except Exception as exc:  # drivers raise many kinds while the broker is away, and the thread must go on
            failed = list(batch)
            if isinstance(exc, PublishError) and exc.unpublished is not None:
                failed = _of(batch, exc.unpublished)
            logger.warning(
                "%d retries, links or dead letters cannot be published now, trying again (the first: for queue %s): %s",
                len(failed),
                failed[0].replacement.outgoing.routing_key if failed else "none",
                exc,
            )
        self._published([entry for entry in batch if entry not in failed])
        return failed

    def _published(self, entries: Sequence[_Entry]) -> None:
        for entry in entries:
            if self._refused and (refused := self._refused.pop(_route(entry), None)) is not None:
                logger.info("What is published to %s is taken again", _name(_route(entry)))
                for waiting in refused.entries:
                    self._thread.put(waiting)
            self._tell(entry, _fate(entry.replacement))

    # --- what the broker refuses --------------------------------------------------------------------------------

    def _sort_out(self, entries: Sequence[_Entry], refusal: RefusedError) -> list[_Entry]:
        """Find out which of ``entries`` the broker refuses, by publishing fewer at a time; returns as ``_replace``."""
        if not entries:
            return []
        if refusal.final:
            if len(entries) == 1:
                self._give_up(entries[0], refusal)
                return []
            half = len(entries) // 2
            return [*self._replace(entries[:half]), *self._replace(entries[half:])]
        routes: dict[Route, list[_Entry]] = {}
        for entry in entries:
            routes.setdefault(_route(entry), []).append(entry)
        if len(routes) > 1:
            return [failed for each in routes.values() for failed in self._replace(each)]
        self._set_aside(_route(entries[0]), entries, refusal)
        return []

    def _give_up(self, entry: _Entry, refusal: RefusedError) -> None:
        outgoing, delivery = entry.replacement.outgoing, entry.replacement.delivery
        logger.error(
            "A message that follows one of queue %s %s, since the broker will never take it: %s",
            delivery.queue,
            "is not published" if outgoing.instead is None else "is published without its body",
            refusal,
        )
        if outgoing.instead is None:
            self._tell(entry, Fate.UNSENDABLE)
        else:
            self._acked.discard(entry)
            self.put(dataclasses.replace(entry.replacement, outgoing=outgoing.instead()), entry.done)

    def _set_aside(self, route: Route, entries: Sequence[_Entry], refusal: RefusedError) -> None:
        if route not in self._refused:
            logger.warning(
                "Retries, links or dead letters cannot be published to %s, and are tried again until they can: %s",
                _name(route),
                refusal,
            )
        refused = self._refused.setdefault(route, _Refused())
        refused.entries += entries
        refused.due_at = time.monotonic() + next(refused.delays)

    def _try_refused(self) -> float:
        """Try again what is due, or belongs to a lost connection; returns in how many seconds to call this again."""
        now = time.monotonic()
        for route, refused in list(self._refused.items()):
            if now < refused.due_at and not any(_is_lost(entry.replacement.delivery) for entry in refused.entries):
                continue
            if not refused.entries:  # their connection was lost
                del self._refused[route]
            for entry in refused.entries:
                self._thread.put(entry)
            refused.entries, refused.due_at = [], now + REFUSED_DELAY_MAX
        return LOOK_INTERVAL if self._refused else IDLE_INTERVAL

    def _tell(self, entry: _Entry, fate: Fate) -> None:
        self._acked.discard(entry)
        try:
            entry.done(fate)
        except Exception:  # an error over one request must not end the thread, which serves all
            logger.exception(
                "An error over a message of queue %s, after the attempt to replace it", entry.replacement.delivery.queue
            )


def _is_lost(delivery: Delivery) -> bool:
    """Whether the broker delivers the message again."""
    return delivery.settled is None and delivery.channel.closed


def _of(entries: Sequence[_Entry], messages: Sequence[Outgoing]) -> list[_Entry]:
    """Those of ``entries`` whose message is among ``messages``."""
    wanted = set(messages)
    return [entry for entry in entries if entry.replacement.outgoing in wanted]


def _route(entry: _Entry) -> Route:
    return entry.replacement.outgoing.exchange, entry.replacement.outgoing.routing_key


def _name(route: Route) -> str:
    exchange, routing_key = route
    return f"exchange {exchange} with routing key {routing_key}" if exchange else f"queue {routing_key}"


def _as_replacement(entry: Replacement | Addition) -> Replacement:
    """What the publisher is given for an entry. For an addition, that is a replacement of a copy of the delivery which
    is marked as acked, so that the delivery itself is left as it is.
    """
    if isinstance(entry, Replacement):
        return entry
    return Replacement(dataclasses.replace(entry.delivery, settled=Settlement.ACK), entry.outgoing)


def _fate(published: Replacement | Addition) -> Fate:
    """The fate of a replacement for which the publisher has raised no error.

    If the delivery is unsettled even so, it was not ours any more, and nothing was published.
    """
    if isinstance(published, Replacement) and published.delivery.settled is None:
        return Fate.DROPPED
    return Fate.PUBLISHED
