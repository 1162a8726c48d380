"""Many periodic tasks that are due at once. On RabbitMQ, each batch carries the progress of all tasks."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.broker.amqp.beat import AmqpBeatStore
from greenworker.settings import load_settings
from greenworker.worker.beat.scheduler import MAX_BATCHES, Scheduler, beat_store
from tests.support import speed
from tests.support.clocks import FakeClock
from tests.support.greenproc import run_patched
from tests.support.programs import load_program
from tests.support.scene import waiting_on

COUNT = 2_000


@pytest.mark.full
def test_progress_is_published_in_bounded_number_of_batches(rabbitmq_url: str, tmp_path: Path) -> None:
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


def test_thousands_of_due_tasks_do_not_block_event_loop(redis_url: str) -> None:
    printed = run_patched("gevent", load_program("beat_many/many_due"), redis_url)
    speed.at_most(float(printed), 0.4, "seconds that the event loop was blocked")
