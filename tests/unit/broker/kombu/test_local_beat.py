"""Beat on a kombu transport, with its progress in a file."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from kombu import Connection

from greenworker.app.app import App
from greenworker.settings import load_settings
from greenworker.worker.beat.scheduler import Scheduler, beat_store
from tests.support.clocks import FakeClock
from tests.support.polling import wait_until
from tests.support.worker import write_ini

QUEUE = "local-beat"


@contextmanager
def beat(folder: Path, clock: FakeClock) -> Iterator[None]:
    ini = {
        "broker": {"url": "memory://"},
        "worker": {"state_directory": folder / "state"},
        "beat": {"lease_timeout": "1s"},
        "beat mail": {"task": "shop.mail", "schedule": "every 1h", "queue": QUEUE},
    }
    settings = load_settings(config_files=[write_ini(folder / "shop.ini", ini)], environ={})
    with App("shop", settings=settings, clock=clock) as app:
        store = beat_store(app, create=True)
        scheduler = Scheduler(app, store, clock)
        scheduler.start()
        try:
            wait_until(store.progress)
            yield
        finally:
            scheduler.stop()


def next_id() -> str:
    with Connection("memory://") as connection:
        channel = connection.default_channel
        wait_until(lambda: channel.queue_declare(QUEUE).message_count)
        return channel.basic_get(QUEUE, no_ack=True).headers["id"]


def test_restart_sends_the_missed_run_and_repeats_none(tmp_path):
    clock = FakeClock()
    with beat(tmp_path, clock):
        clock.advance(3600)
        assert next_id() == "mail:2026-01-01T01:00:00Z"
    clock.advance(3700)
    with beat(tmp_path, clock):
        assert next_id() == "mail:2026-01-01T02:00:00Z"


@pytest.mark.parametrize(("file", "warning"), [("state", "cannot save"), ("state/shop.beat", "cannot read")])
def test_unusable_file_is_reported_once_and_tasks_are_still_sent(tmp_path, caplog, file, warning):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("[1]")
    clock = FakeClock()
    with beat(tmp_path, clock):
        clock.advance(3600)
        assert next_id() == "mail:2026-01-01T01:00:00Z"
    assert caplog.text.count(warning) == 1
