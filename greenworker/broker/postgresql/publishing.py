"""The arguments and results of the SQL function ``publish_2``, and the notification after it."""

from __future__ import annotations

import dataclasses
import logging
import secrets
import time
from collections.abc import Collection, Sequence
from typing import Any

from greenworker.base.clock import backoff
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.postgresql.connection import (
    REPLY_MARGIN,
    CancelledCallError,
    InterruptedCallError,
    Row,
    UnavailableError,
)
from greenworker.broker.postgresql.notifications import MAX_ANNOUNCED, NOTIFY
from greenworker.broker.postgresql.server import CALL_TIMEOUT, PostgresDatabase
from greenworker.broker.postgresql.values import TextArray
from greenworker.broker.sql.store import Publication, declaration_for, parse_tag, unroutable
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

NAME = "PostgreSQL"
PUBLISH = "SELECT * FROM greenworker.publish_2($1, $2)"
# A repeat that finds its receipt writes nothing, and only a commit that has written waits for a synchronous standby.
# After a restart or a cancelled wait, the first attempt is visible without the standby. So add an expired receipt.
_REPEAT = f"WITH written AS (INSERT INTO greenworker.receipts VALUES (-1 - txid_current(), 0, '{{}}')) {PUBLISH}"
NOTIFY_TIMEOUT = 1.0
RECEIPT_MARGIN = 30.0  # seconds for which a receipt outlasts its sender's timeout


def declaration_of(spec: QueueSpec, *, is_consumer: bool = False) -> dict[str, Any]:
    """Return the argument of the SQL function ``declare_queue``. As in the embedded broker, any queue is created."""
    bindings = [[each.exchange, each.exchange_type, each.routing_key] for each in spec.bindings]
    return {**dataclasses.asdict(declaration_for(spec, is_consumer=is_consumer)), "bindings": bindings}


class Batch:
    """Publications, encoded as the ``arguments`` and ``contents`` of one call."""

    def __init__(self, publications: Sequence[Publication]) -> None:
        places: dict[tuple[Any, ...], int] = {}
        self._firsts: list[Publication] = []  # of each destination
        messages: list[dict[str, Any]] = []
        contents: list[bytes] = []
        for each in publications:
            key = each.exchange, each.routing_key, each.queue and each.queue.name, each.mandatory
            if key not in places:
                places[key] = len(places)
                self._firsts.append(each)
            head = each.head.encode()
            body = each.body.encode(errors="surrogatepass") if isinstance(each.body, str) else each.body
            contents += head, body
            messages.append({"destination": places[key], "head": len(head), "body": len(body), **_fields(each)})
        self.arguments: dict[str, Any] = {"destinations": list(map(_destination, self._firsts)), "messages": messages}
        self.contents = b"".join(contents)

    def outcome(self, row: Row) -> tuple[list[int | None], set[str]]:
        """Return the result of ``SqlStore.publish``, and the queues to announce. Raise PublishError."""
        reached, queues, lacking = row
        if lacking is not None:
            raise unroutable(self._firsts[lacking], NAME, queues)
        return reached, set(queues or ())


def _destination(publication: Publication) -> dict[str, Any]:
    destination: dict[str, Any] = {
        "exchange": publication.exchange,
        "exchange_type": publication.exchange_type,
        "routing_key": publication.routing_key,
        "mandatory": publication.mandatory,
    }
    if publication.queue is not None:
        destination["queue"] = declaration_of(publication.queue)
    return destination


def _fields(publication: Publication) -> dict[str, Any]:
    fields: dict[str, Any] = {"is_text": isinstance(publication.body, str), "priority": publication.priority}
    if publication.delay > 0:
        fields["delay"] = publication.delay
    if publication.time_to_live is not None:
        fields["ttl"] = publication.time_to_live
    if publication.replaces is not None:
        fields["replaces"], fields["attempt"] = parse_tag(publication.replaces)
        fields["owner"] = publication.owner
    return fields


class UnconfirmedError(InterruptedCallError):
    """A batch may have been published. Publishing it again with this ``receipt`` adds no second copy."""

    receipt: int


def publish(
    database: PostgresDatabase,
    publications: Sequence[Publication],
    timeout: float,
    *,
    waits_for_server: bool,
    receipt: int | None = None,
) -> list[int | None]:
    """See SqlStore.publish. A call whose reply was lost is repeated, and its receipt keeps it from publishing twice.

    Raise UnconfirmedError if its outcome is still unknown after ``timeout`` seconds, and never sooner: the batcher
    would try again. Unless it ``waits_for_server``, raise UnavailableError at once if nothing could be sent.
    """
    batch = Batch(publications)
    batch.arguments |= {"receipt": receipt or secrets.randbits(63), "receipt_ttl": timeout + RECEIPT_MARGIN}
    is_in_doubt = receipt is not None
    deadline = time.monotonic() + timeout
    delays = backoff(0.05, 1.0)
    while True:
        statement = PUBLISH
        if is_in_doubt:
            statement = _REPEAT
            batch.arguments["is_repeated"] = True
        try:  # a task's timeout is minutes, which one silent connection must not use up
            [row] = database.call(statement, batch.arguments, batch.contents, timeout=min(timeout, CALL_TIMEOUT))
            break
        except BrokerError as exc:
            is_in_doubt = is_in_doubt or isinstance(exc, InterruptedCallError)
            if not is_in_doubt and not isinstance(exc, UnavailableError if waits_for_server else CancelledCallError):
                raise
            delay = next(delays)
            remaining = deadline - time.monotonic()
            timeout = remaining - delay
            if timeout > REPLY_MARGIN:  # a shorter attempt could only leave the outcome in doubt
                time.sleep(delay)
                continue
            time.sleep(max(0.0, remaining) + 0.01)
            if not is_in_doubt:
                raise
            error = UnconfirmedError(str(exc))
            error.receipt = batch.arguments["receipt"]
            raise error from None
    reached, queues = batch.outcome(row)
    announce(database, queues)
    return reached


def announce(database: PostgresDatabase, queues: Collection[str] | None) -> None:
    """Tell consumers that these queues, or any, have got messages. Never raises BrokerError."""
    server = database.server
    due = None if queues is None else server.throttle.due(queues)
    if not server.listener.is_listening or (queues is not None and due != list(queues)):
        server.listener.notify(queues)  # this process's own consumers need not wait for a poll
    if due == []:
        return
    try:
        database.call(NOTIFY, database.address.schema, payload_of(due), timeout=NOTIFY_TIMEOUT)
    except BrokerError as exc:
        logger.debug("Cannot notify the consumers, which will poll instead: %s", exc)


def payload_of(queues: Collection[str] | None) -> TextArray:
    """Return the last parameter of NOTIFY."""
    return TextArray(() if queues is None or len(queues) > MAX_ANNOUNCED else queues)
