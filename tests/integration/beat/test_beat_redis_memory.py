"""Beat after Redis loses its data: the leader restores its progress, and a standby node starts from the present."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from greenworker.app.app import App
from greenworker.settings import load_settings
from greenworker.worker.beat.scheduler import Scheduler, beat_store
from tests.support.beat import take_ids
from tests.support.clocks import FakeClock
from tests.support.polling import wait_until
from tests.support.servers.redis_server import client

LEASE, PROGRESS = "greenworker:beat:shop:lease", "greenworker:beat:shop:progress"


@pytest.fixture
def redis(redis_url: str) -> Iterator[Any]:
    with client(redis_url) as connection:
        yield connection


def lose_all(redis: Any) -> None:
    """Simulate a restart without persistence."""
    redis.flushdb()
    redis.client_kill_filter(_type="normal", skipme=True)


def test_leader_restores_progress_and_standby_starts_afresh_after_data_loss(redis: Any, redis_url: str) -> None:
    clock = FakeClock()
    overrides = {("broker", "url"): redis_url, ("beat", "lease_timeout"): "1s"}
    app = App("shop", settings=load_settings(overrides=overrides, environ={}), clock=clock)
    app.schedule("tick", "shop.tick", 10)
    app.schedule("daily", "shop.tick", "0 3 * * *")
    scheduler = Scheduler(app, beat_store(app), clock)
    scheduler.start()
    try:
        wait_until(lambda: redis.hlen(PROGRESS) == 3)  # both entries, and the record of what they call
        clock.advance(10)
        wait_until(lambda: take_ids(redis_url) == ["tick:2026-01-01T00:00:10Z"])
        before = redis.hgetall(PROGRESS)
        lose_all(redis)
        wait_until(lambda: redis.hgetall(PROGRESS) == before, what="the progress to be written down again")

        redis.set(LEASE, "another node")
        wait_until(lambda: scheduler.leads is False)
        clock.advance(25)  # this node assumes that the other one sends what is due now
        lose_all(redis)
        wait_until(lambda: redis.hlen(PROGRESS) == 3)  # both entries, and the record of what they call
        clock.advance(5)
        wait_until(lambda: redis.llen("celery"))
        assert take_ids(redis_url) == ["tick:2026-01-01T00:00:40Z"]
    finally:
        scheduler.stop()
        app.close()
