"""The age of the oldest message on the embedded broker."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

from greenworker.broker.sqlite.health import count_queues
from greenworker.broker.sqlite.publisher import SqlitePublisher
from greenworker.broker.sqlite.store import QueueStore
from tests.support.broker.queue_file import outgoing


def test_the_oldest_message_may_have_any_priority(tmp_path: Path) -> None:
    path, now = tmp_path / "broker.db", int(time.time())
    QueueStore(path, create=True).close()
    ages = [(3, 5000), (9, 2000), (0, 1000), (3, 0)]
    with closing(SqlitePublisher(path)) as publisher:
        publisher.publish([outgoing(priority=priority, timestamp=now - age) for priority, age in ages])
    found = count_queues(path, ["celery", "missing"]).queues
    assert 5000 <= (found["celery"].oldest or 0) < 6000
    assert found["missing"].oldest is None
