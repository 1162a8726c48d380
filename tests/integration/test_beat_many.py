"""Many periodic tasks that are due together, on RabbitMQ, where each step carries the progress of all."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.beat.scheduler import MAX_BATCHES, Scheduler, beat_store
from greenworker.broker.amqp.beat import AmqpBeatStore
from greenworker.settings import load_settings
from tests.support.clocks import FakeClock
from tests.support.greenproc import run_patched
from tests.support.programs import load_program
from tests.support.scene import waiting_on

COUNT = 2_000


@pytest.mark.full
def test_the_progress_of_all_is_sent_a_few_times_and_not_with_every_hundred(rabbitmq_url: str, tmp_path: Path) -> None:
    clock = FakeClock()
    environ = {"GREENWORKER_BROKER_URL": rabbitmq_url, "STATE_DIRECTORY": str(tmp_path)}
    with App("shop", settings=load_settings(environ=environ), clock=clock, set_as_current=False) as app:
        for number in range(COUNT):
            app.schedule(f"tick{number}", "shop.tick", 10)
        store = beat_store(app, create=True)
        assert isinstance(store, AmqpBeatStore)
        scheduler = Scheduler(app, store, clock)
        scheduler._run_once()
        begun = store._token.number
        clock.advance(10)
        scheduler._run_once()
        assert waiting_on(rabbitmq_url) == COUNT
        assert store._token.number - begun <= MAX_BATCHES
        store.close()


@pytest.mark.timing
def test_others_run_while_thousands_are_due(redis_url: str) -> None:
    assert float(run_patched("gevent", load_program("beat_many/many_due"), redis_url)) < 0.4
