"""The publisher of a broker in a SQL database: one transaction inserts a batch, and deletes what it replaces."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator, Sequence

from greenworker.broker.delivery import Settlement
from greenworker.broker.publisher import Outgoing, Replacement, publish_then_ack
from greenworker.broker.sql.content import publication_of
from greenworker.broker.sql.source import SqlSource
from greenworker.broker.sql.store import Publication
from greenworker.errors import PublishError

logger = logging.getLogger(__name__)

BATCH_BYTES = 16 * 1024 * 1024  # a transaction is full once its bodies exceed this


class SqlPublisher:
    """Implements most of broker/publisher.Publisher. ``location`` is that of SqlSource."""

    can_park = True
    blocked: str | None = None  # a database never blocks publishers
    batch_size: int  # messages in a transaction

    def __init__(self, location: object) -> None:
        self._location = location

    def _write(self, publications: Sequence[Publication], timeout: float | None) -> list[int | None]:
        """Like ``SqlStore.publish``. Raise PublishError, or StateFolderError if a file cannot be opened."""
        raise NotImplementedError

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        """See Publisher.publish. Also raise EncodeError."""
        messages = list(messages)
        publications = [publication_of(message) for message in messages]
        for batch in self._batches(publications):
            with marking_unpublished(messages[batch.start :]):
                self._write(publications[batch], timeout)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        """See Publisher.replace. One transaction deletes the delivery's row and inserts the new message.

        If a delivery's lease has expired and another consumer has claimed its message, it is not replaced and stays
        unsettled: that consumer decides what happens to it.
        """
        others = [each for each in replacements if not self._is_ours(each)]
        # One that is acked was acked when its task started. Any other that is settled is back on its queue.
        ours = [
            each for each in replacements if self._is_ours(each) and each.delivery.settled in (None, Settlement.ACK)
        ]
        publications = [_replacing(each) for each in ours]
        for batch in self._batches(publications):
            with marking_unpublished([each.outgoing for each in (*ours[batch.start :], *others)]):
                reached = self._write(publications[batch], timeout)
            for each, queues in zip(ours[batch], reached, strict=True):
                delivery = each.delivery
                if queues is not None:
                    delivery.settle(Settlement.REPLACED)
                elif delivery.settled is None:
                    logger.warning(
                        "Not replacing a message of queue %s: another consumer has it, or a failover has lost it",
                        delivery.queue,
                    )
                    delivery.channel.settle(delivery, Settlement.REPLACED)  # only frees its share of the prefetch
        if others:
            publish_then_ack(self.publish, others, timeout)

    def _batches(self, publications: Sequence[Publication]) -> Iterator[slice]:
        start = size = 0
        for end, each in enumerate(publications, 1):
            size += len(each.body)
            if end - start == self.batch_size or size >= BATCH_BYTES or end == len(publications):
                yield slice(start, end)
                start, size = end, 0

    def _is_ours(self, replacement: Replacement) -> bool:
        """Return whether the delivery came from this database, so that one transaction can replace it."""
        source = replacement.delivery.channel
        return isinstance(source, SqlSource) and source.location == self._location


def _replacing(replacement: Replacement) -> Publication:
    publication = publication_of(replacement.outgoing)
    delivery = replacement.delivery
    if delivery.settled is None:
        assert isinstance(delivery.channel, SqlSource)
        publication.replaces = str(delivery.tag)
        publication.owner = int(delivery.channel.session)
    return publication


@contextlib.contextmanager
def marking_unpublished(messages: Sequence[Outgoing]) -> Iterator[None]:
    """Set the ``unpublished`` attribute of a PublishError to ``messages``.

    Earlier messages are already committed, and must not be published again.
    """
    try:
        yield
    except PublishError as exc:
        exc.unpublished = messages
        raise
