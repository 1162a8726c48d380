"""Many periodic tasks that are due together, on RabbitMQ, where each step carries the progress of all."""

from __future__ import annotations

from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.beat.scheduler import MOST_BATCHES, Scheduler, beat_store
from greenworker.broker.amqp.beat import AmqpBeatStore
from greenworker.settings import load_settings
from tests.support.clocks import FakeClock
from tests.support.greenproc import run_patched
from tests.support.scene import waiting_on
from tests.support.stretches import STRETCHES, shares

COUNT = 2_000


def test_the_progress_of_all_is_sent_a_few_times_and_not_with_every_hundred(rabbitmq_url: str, tmp_path: Path) -> None:
    clock = FakeClock()
    environ = {"GREENWORKER_BROKER_URL": rabbitmq_url, "STATE_DIRECTORY": str(tmp_path)}
    with App("shop", settings=load_settings(environ=environ), clock=clock, set_as_current=False) as app:
        for number in range(COUNT):
            app.schedule(f"tick{number}", "shop.tick", 10)
        store = beat_store(app, create=True)
        assert isinstance(store, AmqpBeatStore)
        scheduler = Scheduler(app, store, clock)
        scheduler._turn()
        begun = store._token.number
        clock.advance(10)
        scheduler._turn()
        assert waiting_on(rabbitmq_url) == COUNT
        assert store._token.number - begun <= MOST_BATCHES
        store.close()


@pytest.mark.timing
def test_others_run_while_thousands_are_due(redis_url: str) -> None:
    program = """
from greenworker import App
from greenworker.beat.scheduler import Scheduler, beat_store
from greenworker.settings import load_settings
from tests.support.clocks import FakeClock

clock = FakeClock()
app = App("shop", settings=load_settings(environ={"GREENWORKER_BROKER_URL": sys.argv[1]}), clock=clock)
for number in range(4_000):
    app.schedule(f"report {number}", "shop.report", 10)
scheduler = Scheduler(app, beat_store(app, create=True), clock)
scheduler._turn()
clock.advance(10)
scheduler._send = lambda ticks: sent.extend(ticks) or True  # that waits for the broker, and so gives turns anyway
sent = []
with took("turn"):
    scheduler._turn()
assert len(sent) == 4_000
"""
    assert shares(run_patched("gevent", STRETCHES + program, redis_url))["turn"] < 0.4
