"""Opens, fills and searches a history store."""

from __future__ import annotations

import time
from contextlib import closing

from greenworker.app.remote.stored_history import HistoryReader
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.history import Chunk
from greenworker.broker.limits.store import LimitStoreOptions
from greenworker.protocol.history import FIELDS, RUNS, Query, pack, terms_of

SIZE = 1_000_000


def store_at(url, broker=None):
    driver = make_driver([url], ConnectionOptions(global_keyprefix="{shop}:"))
    return closing(driver.history_store(LimitStoreOptions(create=True, broker=broker)))


def add(store, task_id, lifetime=60.0, size=64 * SIZE, **fields):
    entry = {"id": task_id, "name": "shop.mail", "state": "SUCCESS", "keys": [], "at": time.time(), **fields}
    rows = [[entry.get(field) for field in FIELDS]]
    store.add(RUNS, Chunk(terms_of(rows), pack(rows), lifetime), size, 1.0)


def ids(store, limit=10_000, **filters):
    return [entry["id"] for entry in HistoryReader(store).search(Query(**filters), limit)]
