"""Redelivered tasks take turns at the start log, so that they do not use up the worker's connections."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.postgresql import task_stores
from greenworker.broker.task_stores import StartRecord
from greenworker.errors import BrokerError
from tests.support.polling import wait_until


def test_slow_start_records_take_one_connection(postgresql_session, postgresql_url, monkeypatch):
    monkeypatch.setattr(task_stores, "START_TIMEOUT", 30.0)
    monkeypatch.setattr(task_stores, "TURN_TIMEOUT", 0.05)
    driver, record = make_driver([postgresql_url], ConnectionOptions()), StartRecord(2, True, "process")
    with closing(driver.start_log()) as log, closing(driver.database()) as database, ThreadPoolExecutor(1) as threads:
        log.write("first", record)
        with psycopg.connect(postgresql_session.url()) as blocker:
            blocker.execute(f"LOCK TABLE {database.address.schema}.starts")
            first = threads.submit(log.find, "first")
            wait_until(lambda: database.value("SELECT count(*) FROM pg_locks WHERE NOT granted"))
            with pytest.raises(BrokerError, match="other tasks' start records"):
                log.find("second")
        assert first.result(30) == record
        assert log.find("second") is None
