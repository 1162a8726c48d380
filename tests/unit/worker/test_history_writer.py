"""The costs of a period outlast an outage of the history's store."""

import time
from types import SimpleNamespace

import pytest

from greenworker import App
from greenworker.app.remote.stored_history import HistoryReader
from greenworker.errors import BrokerError
from greenworker.execution.middleware.history import TaskHistory
from greenworker.protocol.history import LONG_PERIOD, SHORT_PERIOD, unpack
from greenworker.service.handover import Handover
from greenworker.worker import history_writer
from tests.support.broker.history import store_at
from tests.support.polling import wait_until


@pytest.mark.parametrize(
    ("is_written", "max_pending", "charted"),
    [(False, 10, [7, 7, 7]), (True, 10, [7, 7, 7]), (False, 2, [7, 7])],
    ids=["refused", "reply lost", "too long"],
)
def test_minutes_of_an_outage_are_charted_once(tmp_path, monkeypatch, caplog, *, is_written, max_pending, charted):
    start = time.time() // LONG_PERIOD * LONG_PERIOD - LONG_PERIOD
    minute = 0
    read_minutes = set()
    is_down = True

    def totals():
        runs = 7 * minute
        read_minutes.add(minute)
        return {"mail": {"runs": runs}}

    def add(series, chunk, *sizes):
        fails = is_down and b"mail" in unpack(chunk.data)
        if is_written or not fails:
            store.add(series, chunk, *sizes)
        if fails:
            failed_minutes.update(read_minutes)
            raise BrokerError("timed out")

    failed_minutes = set()
    clock = SimpleNamespace(time=lambda: start + minute * SHORT_PERIOD, monotonic=time.monotonic)
    failing = SimpleNamespace(add=add, close=lambda: None)
    monkeypatch.setattr(history_writer, "time", clock)
    monkeypatch.setattr(history_writer, "history_store", lambda settings, create: failing)
    monkeypatch.setattr(history_writer.HistoryWriter, "enabled", True)
    monkeypatch.setattr(history_writer, "FLUSH_INTERVAL", 0.01)
    monkeypatch.setattr(history_writer, "STOP_TIMEOUT", 60.0)
    monkeypatch.setattr(history_writer, "MAX_PENDING_PERIODS", max_pending, raising=False)
    app = App("shop", set_as_current=False)
    writer = history_writer.HistoryWriter(app, TaskHistory(), SimpleNamespace(totals=totals), "a", Handover({}))
    with store_at(f"sqlite:///{tmp_path}/broker.db") as store:
        writer.activate()
        writer.start()
        try:
            for _ in range(3):
                minute += 1
                wait_until(lambda: minute in failed_minutes)  # noqa: B023 - called at once
            is_down = False
        finally:
            writer.stop()
        points = HistoryReader(store).trends(SHORT_PERIOD, "")["points"]
        assert [point["runs"] for point in points if point["runs"]] == charted
        assert HistoryReader(store).trends(LONG_PERIOD, "")["tasks"][0]["runs"] == 21
    assert ("missing from the history" in caplog.text) == (len(charted) < 3)
