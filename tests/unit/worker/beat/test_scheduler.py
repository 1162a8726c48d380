"""The beat scheduler on the embedded broker: the messages it publishes, and isolation of faulty periodic tasks."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from greenworker import crontab
from greenworker.app.app import App
from greenworker.app.send.publishers import decode_call
from greenworker.app.send.unique import release_lock
from greenworker.app.services import limit_store
from greenworker.settings import load_settings
from greenworker.signals import before_task_publish
from greenworker.worker.beat.scheduler import Scheduler, beat_store
from tests.support.beat import take_headers
from tests.support.broker.queue_file import Consumer
from tests.support.clocks import FakeClock
from tests.support.polling import wait_until

INI = """
[beat]
lease_timeout = 1s
[beat mail]
task = shop.mail
schedule = every 10s
args = ["ada"]
kwargs = {"size": 2}
queue = celery
expires = 1m
[beat off]
task =
schedule =
[beat report]
task = shop.report
schedule = every 20s
"""
MakeApp = Callable[..., App]


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def make_app(tmp_path: Path, clock: FakeClock) -> Iterator[MakeApp]:
    apps: list[App] = []

    def make(ini: str = INI, **arguments: Any) -> App:
        (tmp_path / "shop.ini").write_text(ini)
        environ = {"STATE_DIRECTORY": str(tmp_path)}
        settings = load_settings(config_files=[tmp_path / "shop.ini"], environ=environ)
        apps.append(App("shop", settings=settings, clock=clock, **arguments))
        return apps[-1]

    yield make
    for app in apps:
        app.close()


class Beat:
    """A running scheduler and a consumer for the messages it publishes."""

    def __init__(self, app: App, clock: FakeClock, folder: Path) -> None:
        self.scheduler = Scheduler(app, beat_store(app, create=True), clock)
        self.scheduler.start()
        reader = beat_store(app, create=True)
        wait_until(reader.progress, what="the beginning")
        reader.close()
        self.consumer = Consumer(folder / "broker.db")

    def take(self, count: int) -> list[dict[str, Any]]:
        """The headers of the next messages."""
        return [dict(each.envelope.headers) for each in self.consumer.take(count)]

    def __enter__(self) -> Beat:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.scheduler.stop()
        self.consumer.close()


def test_message_matches_definition_and_id_contains_due_time(
    make_app: MakeApp, clock: FakeClock, tmp_path: Path
) -> None:
    app = make_app()
    told: list[str] = []
    before_task_publish.connect(lambda sender, **_: told.append(sender), weak=False, dispatch_uid="beat")
    try:
        with Beat(app, clock, tmp_path) as beat:
            clock.advance(10)
            message = beat.consumer.take(1)[0].envelope
            clock.advance(3600)  # the clock jumps forward: each task is sent once for the missed hour
            late = beat.take(2)
    finally:
        before_task_publish.disconnect(dispatch_uid="beat")
    assert message.headers["id"] == "mail:2026-01-01T00:00:10Z"
    assert message.headers["task"] == "shop.mail"
    assert message.headers["expires"] == "2026-01-01T00:01:10+00:00"
    assert decode_call(message)[:2] == (["ada"], {"size": 2})
    assert [headers["id"] for headers in late] == ["mail:2026-01-01T01:00:10Z", "report:2026-01-01T01:00:00Z"]
    assert told == ["shop.mail", "shop.mail", "shop.report"]


def test_faulty_tasks_are_logged_and_others_still_sent(
    make_app: MakeApp, clock: FakeClock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    app = make_app()
    app.schedule("unserializable", app.signature("shop.x", (object(),)), 10)
    app.schedule("nowhere", app.signature("shop.x", exchange="no such exchange", routing_key="x"), 10)
    app.schedule("mail", "shop.other", 10)
    app.schedule("leap", "shop.x", crontab(day_of_month=30, month_of_year="february"))
    app.task(name="shop.lost")(print)
    app.schedule("last", "shop.last", 10)
    with Beat(app, clock, tmp_path) as beat:
        for seconds in (10, 20):
            clock.advance(10)
            sent = {headers["id"] for headers in beat.take(2 if seconds == 10 else 3)}
            assert sent >= {f"mail:2026-01-01T00:00:{seconds}Z", f"last:2026-01-01T00:00:{seconds}Z"}
    store = beat_store(app)
    assert {name for name, progress in store.progress().items() if progress.sent} == {"mail", "report", "last"}
    store.close()
    assert (
        f"Two periodic tasks are named 'mail': the one at {tmp_path}/shop.ini:6 is sent, the one at {__file__}:"
        in caplog.text
    )
    assert f"Periodic task 'leap' ({__file__}:" in caplog.text
    assert "will never be due" in caplog.text
    assert f"calls 'shop.last', which {app.name} does not have; did you mean 'shop.lost'?" in caplog.text
    assert caplog.text.count("does not have") == 1, "another app may have the others"
    assert "Periodic task unserializable cannot be sent" in caplog.text
    assert "Periodic task nowhere cannot be published and will be retried" in caplog.text
    assert "no queue is bound to exchange 'no such exchange'" in caplog.text


def test_tasks_due_together_are_sent_once_each_despite_unroutable_one(
    make_app: MakeApp, clock: FakeClock, tmp_path: Path
) -> None:
    app = make_app("")
    for number in range(250):
        app.schedule(f"tick{number}", "shop.tick", 10)
    app.schedule("nowhere", app.signature("shop.x", exchange="no such exchange", routing_key="x"), 10)
    with Beat(app, clock, tmp_path) as beat:
        for seconds in (10, 20):
            clock.advance(10)
            ids = []
            while len(ids) < 250:
                [delivery] = beat.consumer.take(1)
                ids.append(delivery.envelope.headers["id"])
                delivery.ack()
            assert sorted(ids) == sorted(f"tick{number}:2026-01-01T00:00:{seconds}Z" for number in range(250))


def test_failed_publish_is_retried_with_delay(make_app: MakeApp, clock: FakeClock, tmp_path: Path) -> None:
    tries: list[float] = []

    def router(name: str, args: Any, kwargs: Any, options: Any) -> dict[str, Any]:
        tries.append(time.monotonic())
        return {"exchange": "no such exchange"}

    app = make_app("[beat]\nlease_timeout = 1s\n", router=router)
    app.schedule("nowhere", "shop.x", 10)
    with Beat(app, clock, tmp_path):
        tries.clear()  # at its start, beat asks the router where the task goes
        clock.advance(10)
        wait_until(lambda: len(tries) >= 3)
    assert min(later - earlier for earlier, later in pairwise(tries)) > 0.2  # retries are a third of the lease apart


def test_unique_task_is_skipped_while_previous_run_is_queued(
    make_app: MakeApp, clock: FakeClock, tmp_path: Path
) -> None:
    app = make_app("[beat]\nlease_timeout = 1s\n")
    store = limit_store(app.settings, create=True)  # as a worker does
    assert store is not None
    store.acquire([])
    sync = app.task(name="shop.sync", unique="by args for 1h", queue="slow")(print)
    app.schedule("sync", sync.s(1), 10)
    reader = beat_store(app)
    begun = int(clock.utcnow().timestamp())
    with Beat(app, clock, tmp_path):
        for seconds in (10, 20, 30, 40):
            if seconds == 40:  # simulate the first run finishing
                release_lock(
                    app, app.prepare("shop.sync", (1,), None, {"task_id": "sync:2026-01-01T00:00:10Z"}).envelope
                )
            clock.advance(10)
            wait_until(lambda seconds=seconds: reader.progress()["sync"].done == begun + seconds)
        assert reader.progress()["sync"].sent == begun + 40
    assert [headers["id"][-9:] for headers in take_headers(app.settings.broker.url[0], "slow")] == [
        "00:00:10Z",
        "00:00:40Z",
    ]
    reader.close()
    store.close()


def test_add_periodic_task_accepts_celery_arguments(make_app: MakeApp) -> None:
    app = make_app()
    add = app.task(name="shop.add")(lambda x, y: x + y)
    assert app.add_periodic_task(30.0, add.s(1, 2), expires=10) == "shop.add(1, 2)"
    task = app.periodic_tasks[-1]
    assert (task.call.args, task.call.options["expires"], str(task.schedule)) == ((1, 2), 10, "every 30s")
    assert task.location.startswith(f"{__file__}:")


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (("x", "shop.add", "every 3x"), "periodic task 'x': expected every DURATION"),
        (("x", "shop.add", 0.5), "expected whole seconds, one or more; got 0.5"),
        (("x", "shop.add", None), "or a cron line such as .*; got None"),
        (("", "shop.add", 5), "expected a name"),
    ],
)
def test_invalid_schedule_arguments_raise_value_error(
    make_app: MakeApp, arguments: tuple[Any, Any, Any], problem: str
) -> None:
    with pytest.raises(ValueError, match=problem):
        make_app().schedule(*arguments)


def test_schedule_rejects_countdown_option(make_app: MakeApp) -> None:
    app = make_app()
    with pytest.raises(TypeError, match="unknown option 'countdown'"):
        app.schedule("x", app.signature("shop.add", countdown=5), 5)
