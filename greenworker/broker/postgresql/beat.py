"""Beat's lease and progress on PostgreSQL. One statement both publishes messages and records the progress."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from uuid import uuid4

from greenworker.broker.beat import BeatOptions, LeaseExpiredError, Progress, Tick
from greenworker.broker.postgresql.publishing import Batch, announce
from greenworker.broker.postgresql.server import PostgresDatabase
from greenworker.broker.postgresql.session import CLOSE_TIMEOUT
from greenworker.broker.sql.content import publication_of
from greenworker.broker.sql.publisher import marking_unpublished
from greenworker.errors import BrokerError

_ADVANCE = "SELECT * FROM greenworker.advance_beat($1, $2, $3, $4, $5)"


class PostgresBeatStore:
    """Implements broker/beat.BeatStore."""

    def __init__(self, database: PostgresDatabase, options: BeatOptions) -> None:
        self._database = database
        self._app = options.app
        self._lease_timeout = options.lease_timeout
        self._node = uuid4().hex
        self._was_leader = False  # whether the last ``lead`` call held the lease

    def lead(self) -> bool:
        take = "SELECT greenworker.take_beat_lease($1, $2, $3)"
        holder = self._database.value(take, self._app, self._node, self._lease_timeout, timeout=self._lease_timeout)
        was_leader, self._was_leader = self._was_leader, holder in ("", self._node)
        if was_leader and not holder:
            raise LeaseExpiredError
        return self._was_leader

    def has_leader(self) -> bool:
        query = "SELECT lease_until > greenworker.unix_time() FROM greenworker.beat_leases WHERE app = $1"
        return bool(self._database.value(query, self._app))

    def progress(self) -> dict[str, Progress]:
        rows = self._database.call("SELECT name, progress FROM greenworker.beat_progress WHERE app = $1", self._app)
        return {name: Progress.parse(text) for name, text in rows}

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        texts = {name: str(each) for name, each in progress.items()}
        return bool(self._database.call(_ADVANCE, self._app, self._node, texts, None, None))

    def send(self, ticks: Sequence[Tick]) -> bool:
        messages = [message for tick in ticks for message in tick.messages]
        batch = Batch([publication_of(message) for message in messages])
        texts = {tick.name: str(tick.progress) for tick in ticks}
        rows = self._database.call(_ADVANCE, self._app, self._node, texts, batch.arguments, batch.contents)
        for row in rows:
            with marking_unpublished(messages):
                announce(self._database, batch.outcome(row)[1])
        return bool(rows)

    def close(self) -> None:
        was_leader, self._was_leader = self._was_leader, False
        with contextlib.closing(self._database), contextlib.suppress(BrokerError):  # the lease expires by itself
            if was_leader:
                release = "DELETE FROM greenworker.beat_leases WHERE app = $1 AND node = $2"
                self._database.call(release, self._app, self._node, timeout=CLOSE_TIMEOUT)
