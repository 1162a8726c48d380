"""The sender's side of ``ordered``: a call goes straight into the side queue of its key, whose order is the key's.

Workers find side queues by their marks in the limit store. Rule: a side queue is listed before a message goes there,
so that a sender which is killed leaves none unseen, and is marked again afterwards, so that workers look at once.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Protocol

from greenworker.app.send import outages
from greenworker.app.send.publishers import PublisherWrapper
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.store import IN_USE_AFTER, SIDE_QUEUE_PAGE_SIZE, LimitStore, SideQueue
from greenworker.broker.publisher import Outgoing, Publisher, Replacement
from greenworker.errors import LimitStoreError, PublishError, StateFolderError
from greenworker.protocol.message import Envelope, TaskMessage

logger = logging.getLogger(__name__)

MAX_REMEMBERED = 20_000  # side queues that this process has marked lately


def to_side_queue(outgoing: Outgoing, message: TaskMessage, rule: KeyedLimit, *, is_first: bool = False) -> Outgoing:
    """Return ``outgoing``, which carries ``message``, addressed to the side queue of its key. Raise EncodeError."""
    if outgoing.queue is None:  # a retry that has named an exchange
        return outgoing
    side = rule.side(outgoing.queue.name, message.args, message.kwargs, message.headers)
    queue = outgoing.queue.auxiliary_queue(side.name)
    return Outgoing(without_priority(outgoing.envelope), queue.name, queue=queue, side=side, is_first=is_first)


def without_priority(envelope: Envelope) -> Envelope:
    """Return ``envelope`` as a side queue of ``ordered`` needs it: the broker would sort it by any priority."""
    if not envelope.properties.get("priority"):
        return envelope
    return replace(envelope, properties={**envelope.properties, "priority": 0})


class SideQueueMarks:
    """Marks the side queues of the messages that this process sends. Thread-safe."""

    def __init__(self, store: Callable[[], LimitStore]) -> None:
        self._store = store
        self._marked_at: dict[SideQueue, float] = {}  # monotonic

    @contextmanager
    def around(self, messages: Sequence[Outgoing], timeout: float | None = None) -> Iterator[None]:
        """Keep the module's rule for a block that publishes ``messages``.

        Raise PublishError if the store is away, after trying for ``timeout`` seconds if that is set.
        """
        sides = {message.side for message in messages if message.side is not None}
        listed_since = time.monotonic() - IN_USE_AFTER
        unlisted = [side for side in sides if self._marked_at.get(side, -math.inf) < listed_since]
        try:
            outages.retry(partial(self._mark, unlisted), lambda exc: isinstance(exc, LimitStoreError), timeout)
        except (LimitStoreError, StateFolderError) as exc:
            error = PublishError(f"not published: {exc}")
            error.unpublished = messages
            raise error from exc
        yield
        try:
            self._mark(sides)
        except (LimitStoreError, StateFolderError) as exc:  # to raise would have the caller send them again
            logger.warning("Ordered tasks were sent, but workers may take some seconds to notice them: %s", exc)

    def _mark(self, sides: Collection[SideQueue]) -> None:
        if len(self._marked_at) > MAX_REMEMBERED:
            self._marked_at.clear()
        remaining = list(sides)
        for start in range(0, len(remaining), SIDE_QUEUE_PAGE_SIZE):
            page = remaining[start : start + SIDE_QUEUE_PAGE_SIZE]
            began = time.monotonic()
            self._store().mark_side_queue(*page)
            self._marked_at.update(dict.fromkeys(page, began))


class LazyStore(Protocol):
    """A limit store that is opened on first use: see Lazy in app/services.py."""

    def get(self) -> LimitStore: ...

    def take(self) -> LimitStore | None: ...


class MarkingPublisher(PublisherWrapper):
    """A Publisher that marks side queues. It opens ``store`` for the first ordered task, and closes it."""

    def __init__(self, publisher: Publisher, store: LazyStore, timeout: float) -> None:
        """``timeout`` is the default of ``publisher``."""
        super().__init__(publisher)
        self._store = store
        self._marks = SideQueueMarks(store.get)
        self._timeout = timeout

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        messages = list(messages)
        if not [message for message in messages if message.side is not None]:
            self._publisher.publish(messages, timeout)
            return
        with self._marks.around(messages, timeout or self._timeout):
            self._publisher.publish(messages, timeout)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        with self._marks.around([each.outgoing for each in replacements], timeout or self._timeout):
            self._publisher.replace(replacements, timeout)

    def close(self) -> None:
        super().close()
        store = self._store.take()
        if store is not None:
            store.close()
