"""The interface of a queue store in a SQL database, and the records that pass through it.

Rules:

* Each call is atomic. No transaction outlasts a call, so a process that stalls holds no lock.
* A message is *ready*, *owned* (leased to a session) or *parked* (delayed). The lease belongs to the session, so a
  consumer renews one row however many messages it holds.
* A delivery tag ``id.attempt`` identifies exactly one delivery. Settling an earlier one has no effect.
* Priorities follow RabbitMQ: a higher number is delivered first. kombu's Redis transport does the opposite.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import PublishError

CLAIM_BYTES = 2 * 1024 * 1024  # a batch is full once its bodies exceed this
ABANDONED_AFTER = 60.0  # seconds after which an exclusive or auto-delete queue without a consumer is deleted


@record
class QueueDeclaration:
    """A queue's declaration. The queue is deleted after ``expires_after`` seconds without a consumer, if that is set.

    With ``expires_unused``, this time counts from the declaration; otherwise from the first consumer. ``message_ttl``
    is the seconds after which its messages expire.
    """

    name: str
    expires_after: float | None = None
    message_ttl: float | None = None
    expires_unused: bool = True


@record
class ClaimedMessage:
    """A message that has been claimed from its queue, for the ``attempt``-th time."""

    id: int
    attempt: int
    queue: str
    head: str
    body: str | bytes

    @property
    def tag(self) -> str:
        """The delivery tag, valid only for this delivery of the message."""
        return f"{self.id}.{self.attempt}"


@dataclass(slots=True)
class Publication:
    """An encoded message and its destination. Most fields are those of Outgoing; ``head`` is described in content.py.

    It expires ``time_to_live`` seconds after it has become ready. If it ``replaces`` the delivery with that tag, it is
    published only if that can be deleted. ``owner`` is the session that has the delivery, if one does.
    """

    head: str
    body: str | bytes
    routing_key: str
    exchange: str = ""
    queue: QueueSpec | None = None
    exchange_type: str = ""
    mandatory: bool = False
    priority: int = 0
    delay: float = 0.0
    time_to_live: float | None = None
    replaces: str | None = None
    owner: int | None = None


class Session(Protocol):
    """A kombu consumer's lease, and its periodic jobs. One thread uses it, but any may ``interrupt``."""

    @property
    def id(self) -> int:
        """It may change when the lease has expired, and the earlier messages are then no longer ours."""

    def run(self, consumed: Sequence[str]) -> None:
        """If that is due, renew the lease, keep these queues from expiring, and clean up after dead consumers."""

    def take(self, queue: str, count: int, *, no_ack: bool, is_forced: bool = False) -> list[ClaimedMessage]:
        """Claim up to ``count`` messages, or with ``no_ack`` delete them.

        Unless it ``is_forced``, this may return none for a queue that was empty and has not been notified since.
        """

    def wait(self, consumed: Sequence[str], timeout: float) -> None:
        """Wait until one of these queues may have a message, or ``run`` is due."""

    def interrupt(self) -> None:
        """End the current or the next ``wait``."""

    def keep_alive(self) -> None:
        """See Source.keep_alive."""

    def close(self) -> None:
        """End the session, which requeues its messages."""


class SqlStore(Protocol):
    """Thread-safe. Methods raise BrokerError or StateFolderError. Those that add messages also wake the consumers."""

    name: str  # for error messages, such as "the embedded broker"

    # --- queues, exchanges and bindings

    def declare_queue(self, queue: QueueDeclaration) -> None:
        """Create the queue if it does not exist; otherwise only restart its expiry timer."""

    def has_queue(self, name: str) -> bool: ...

    def refresh_queue(self, name: str) -> None:
        """Restart the expiry timer of a queue that has got a consumer."""

    def delete_queue(self, name: str) -> None:
        """Delete the queue, its bindings and its messages, including owned ones."""

    def declare_exchange(self, name: str, exchange_type: str) -> None: ...

    def exchange_type(self, name: str) -> str | None: ...

    def delete_exchange(self, name: str) -> None: ...

    def bind(self, queue: str, exchange: str, routing_key: str) -> bool:
        """Bind a queue to an exchange. Return False if it was already bound."""

    def unbind(self, queue: str, exchange: str, routing_key: str) -> None: ...

    def bindings(self, exchange: str | None = None) -> list[tuple[str, str, str]]:
        """Return ``(queue, exchange, routing_key)`` for each binding of one exchange, or of all."""

    def count_consumed(self, exchange: str, *, exclude: str) -> int:
        """Count the queues of ``exchange`` that have not expired, except ``exclude``.

        A killed node's queue counts until it expires. That costs callers a timeout, whereas too low a count would make
        them overlook a live node.
        """

    # --- messages

    def publish(self, publications: Sequence[Publication], timeout: float | None = None) -> list[int | None]:
        """Publish all or none. Return the number of queues that each has reached, or None if it has replaced nothing.

        Raise the PublishError of ``unroutable`` if a mandatory one reaches none.
        """

    def remove(self, tags: Sequence[str]) -> int:
        """Delete the messages, and return their number."""

    def requeue(self, tags: Sequence[str]) -> int:
        """Make owned messages ready again at their old positions, and return their number."""

    def browse(self, queue: str, *, parked: bool = False) -> Iterator[ClaimedMessage]:
        """Yield the ready (or ``parked``) messages of ``queue``, earliest first, without claiming them."""

    def size(self, queue: str, limit: int | None = None) -> int:
        """Return the number of ready messages. Counting may stop at ``limit``."""

    def is_empty(self, queue: str) -> bool:
        """See Publisher.is_empty."""

    def count_parked(self) -> int:
        """Return the number of parked messages in all queues."""

    def purge(self, queue: str, *, parked: bool = False) -> int:
        """Delete the ready (or ``parked``) messages in batches, and return their number."""

    def open_session(self, lease_timeout: float, redeclare: Callable[[Sequence[str]], None]) -> Session:
        """Begin a session. ``redeclare`` recreates consumed queues that were deleted."""

    def close(self) -> None: ...


def unroutable(publication: Publication, store: str, queues: Sequence[str]) -> PublishError:
    """Return the error for a message that no queue is bound for. ``queues`` are some of those that exist."""
    return PublishError(
        f"not published: no queue is bound to exchange {publication.exchange!r}, routing key "
        f"{publication.routing_key!r}; {store}'s queues are: {', '.join(queues) or 'none yet'}"
    )


def parse_tag(tag: str | int) -> tuple[int, int]:
    """Return the message id and the attempt of a delivery tag."""
    row, _, attempt = str(tag).partition(".")
    return int(row), int(attempt)


def parse_declaration(name: str, arguments: Mapping[str, Any]) -> QueueDeclaration:
    """Return a declaration from RabbitMQ's queue ``arguments``. Only ``x-expires`` and ``x-message-ttl`` apply."""
    return QueueDeclaration(name, _seconds(arguments, "x-expires"), _seconds(arguments, "x-message-ttl"))


def declaration_for(spec: QueueSpec, *, is_consumer: bool) -> QueueDeclaration:
    """Return a queue's declaration. An auto-delete queue, as for a broadcast, expires once it has had a consumer."""
    declared = parse_declaration(spec.name, spec.arguments)
    if declared.expires_after is None and spec.auto_delete:
        return replace(declared, expires_after=ABANDONED_AFTER, expires_unused=is_consumer)
    return declared


def _seconds(arguments: Mapping[str, Any], name: str) -> float | None:
    value = arguments.get(name)
    return None if value is None else float(value) / 1000


def topic_matches(pattern: str, routing_key: str) -> bool:
    """Return whether a topic binding with ``pattern`` matches ``routing_key``."""
    return _compiled(pattern).fullmatch("." + routing_key) is not None


@functools.lru_cache(maxsize=1000)
def _compiled(pattern: str) -> re.Pattern[str]:
    # Each word is matched with the dot before it, so that "#" can match zero words.
    parts = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*?"}
    return re.compile("".join(parts.get(word, r"\." + re.escape(word)) for word in pattern.split(".")), re.DOTALL)
