"""SQLite result store: Celery's document format, commit before callback, final SUCCESS, waiting, expiry, faults."""

from __future__ import annotations

import json
import sqlite3
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from greenworker.app.services import results_store
from greenworker.broker.results.store import NullResults, ResultsOptions, ResultStore
from greenworker.broker.sqlite.results import SqliteResults
from greenworker.errors import EncodeError, ResultsError, ResultTimeoutError, SettingsError, StateFolderError
from greenworker.protocol.results import FAILURE, RETRY, REVOKED, STARTED, SUCCESS, ResultMeta
from greenworker.settings.model import Settings
from tests.support import speed
from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.polling import wait_until
from tests.support.programs import load_program

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def meta(task_id: str = "1", status: str = SUCCESS, result: Any = None, **more: Any) -> ResultMeta:
    return ResultMeta(task_id, status, result, date_done=NOW, **more)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "results.db"


@pytest.fixture
def results(path: Path) -> Iterator[SqliteResults]:
    results = SqliteResults(path, ResultsOptions(create=True))
    results.start()
    yield results
    results.stop()


def stored(results: SqliteResults, *metas: ResultMeta) -> None:
    for each in metas:
        results.store(each)
    assert results.flush(10)


def test_result_round_trips(results: SqliteResults) -> None:
    before = meta(result={"a": [1, "ü", None]}, children=[], parent_id="p", group_id="g")
    stored(results, before)
    assert results.get("1") == before
    assert results.get("2") is None


def test_deeply_nested_result_can_be_read_back(results: SqliteResults) -> None:
    nested: list[Any] = []
    for _ in range(400):
        nested = [nested]
    stored(results, meta(result=nested))
    found = results.get("1")
    assert found is not None and found.result == nested


def test_celery_can_decode_stored_document(results: SqliteResults, path: Path) -> None:
    from celery import Celery
    from celery.backends.base import KeyValueStoreBackend

    stored(results, meta("ok", result=[1, 2]), meta("bad", FAILURE, KeyError("missing"), traceback="Traceback: ..."))
    with sqlite3.connect(path) as db:
        documents = dict(db.execute("SELECT task_id, document FROM results"))
    db.close()
    assert list(json.loads(documents["ok"])) == ["status", "result", "traceback", "children", "date_done", "task_id"]
    backend = KeyValueStoreBackend(Celery("reader", set_as_current=False))
    ok = backend.meta_from_decoded(backend.decode_result(documents["ok"]))
    assert (ok["status"], ok["result"], ok["task_id"]) == ("SUCCESS", [1, 2], "ok")
    bad = backend.meta_from_decoded(backend.decode_result(documents["bad"]))
    assert isinstance(bad["result"], KeyError)
    assert bad["result"].args == ("missing",)
    assert bad["traceback"] == "Traceback: ..."


def test_callback_runs_after_result_is_committed(results: SqliteResults, path: Path) -> None:
    seen: list[int] = []
    done = threading.Event()

    def look() -> None:
        with sqlite3.connect(path) as db:
            seen.append(db.execute("SELECT count(*) FROM results").fetchone()[0])
        db.close()
        done.set()

    results.store(meta(), look)
    assert done.wait(10)
    assert seen == [1]


@pytest.mark.parametrize("later", [STARTED, RETRY, FAILURE, REVOKED, SUCCESS])
def test_success_is_final(results: SqliteResults, later: str) -> None:
    stored(results, meta(result="first"))
    stored(results, meta(status=later, result="second" if later in {SUCCESS, STARTED} else ValueError("x")))
    assert results.get("1") == meta(result="first")


def test_non_success_states_are_overwritten_and_forget_clears_success(results: SqliteResults) -> None:
    stored(results, meta(status=STARTED), meta(status=FAILURE, result=ValueError("x")), meta(result="good"))
    assert results.get("1") == meta(result="good")
    results.forget("1")
    assert results.get("1") is None
    stored(results, meta(status=REVOKED, result=ValueError("y")))
    found = results.get("1")
    assert found is not None and found.status == REVOKED


def test_unencodable_result_raises_in_caller_and_queues_nothing(results: SqliteResults) -> None:
    with pytest.raises(EncodeError):
        results.store(meta(result=object()))
    assert results.flush(0.0)
    assert results.get("1") is None


def test_wait_returns_only_for_final_state(results: SqliteResults, path: Path) -> None:
    reader = SqliteResults(path)
    reader.start()
    stored(results, meta(status=STARTED))
    threading.Timer(0.1, results.store, [meta(result="late")]).start()
    assert reader.wait("1", 10).result == "late"
    started = time.monotonic()
    with pytest.raises(ResultTimeoutError, match=r"task 2 within 0\.1 s: no record"):
        reader.wait("2", 0.1)
    speed.at_most(time.monotonic() - started, 5, "seconds to time out")
    stored(results, meta("3", STARTED))
    with pytest.raises(ResultTimeoutError, match="its state is STARTED"):
        reader.wait("3", 0.05)
    reader.stop()


def test_reader_never_creates_file(path: Path) -> None:
    with pytest.raises(StateFolderError, match=r"\[results\] url"):
        SqliteResults(path).start()
    assert not path.exists()


def test_expired_results_are_hidden_and_deleted(path: Path) -> None:
    results = SqliteResults(path, ResultsOptions(create=True, expires=0.05))
    results.start()
    stored(results, meta(result="old"))
    wait_until(lambda: results.get("1") is None, 10.0, "it has expired")
    keeping = SqliteResults(path, ResultsOptions(expires=None))
    keeping.start()
    stored(keeping, meta(status=STARTED))
    found = keeping.get("1")
    assert found is not None and found.status == STARTED, "an expired SUCCESS is as good as forgotten"
    stored(results, meta("2"))

    def left() -> list[tuple[str]]:
        results.maintain()
        return results._opened().read("SELECT task_id FROM results")

    wait_until(lambda: left() == [("1",)], 10.0, "the expired result is removed, and no other")
    keeping.stop()
    results.stop()


def test_result_is_written_after_file_lock_is_released(
    results: SqliteResults, path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(results, "_database", short_lock(results, path))
    holder = sqlite3.connect(path, isolation_level=None)
    holder.execute("BEGIN IMMEDIATE")
    called = threading.Event()
    results.store(meta("stuck"), called.set)
    wait_until(lambda: "stuck" in caplog.text, 10.0, "the log says that a result waits")
    assert not called.is_set()
    assert not results.flush(0.0)
    holder.execute("ROLLBACK")
    holder.close()
    assert called.wait(10)
    assert results.get("stuck") is not None


def short_lock(results: SqliteResults, path: Path) -> Any:
    import dataclasses

    from greenworker.broker.sqlite.database import SqliteDatabase

    results._opened().close()
    return SqliteDatabase(path, dataclasses.replace(results._database_options(), lock_timeout=0.05))


def test_callback_exception_does_not_stop_writer(results: SqliteResults, caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> None:
        raise RuntimeError("the caller's fault")

    results.store(meta("1"), fail)
    stored(results, meta("2"))
    assert results.get("2") is not None
    assert "the caller's fault" in caplog.text


def test_full_buffer_blocks_callers_and_loses_nothing(results: SqliteResults, path: Path) -> None:
    holder = sqlite3.connect(path, isolation_level=None)
    holder.execute("BEGIN IMMEDIATE")
    finished = threading.Event()

    def many() -> None:
        for number in range(3_000):
            results.store(meta(str(number)))
        finished.set()

    threading.Thread(target=many, daemon=True).start()
    assert not finished.wait(1.0)
    holder.execute("ROLLBACK")
    holder.close()
    assert finished.wait(20)
    assert results.flush(20)
    assert results._opened().read("SELECT count(*) FROM results") == [(3_000,)]


def test_stop_flushes_queued_results_and_is_idempotent(path: Path) -> None:
    results = SqliteResults(path, ResultsOptions(create=True))
    results.stop()
    results.start()
    for number in range(500):
        results.store(meta(str(number)))
    results.stop()
    results.stop()
    with pytest.raises(ResultsError):
        results.store(meta("late"))
    with pytest.raises(ResultsError):
        results.get("1")
    results.start()
    assert results._opened().read("SELECT count(*) FROM results") == [(500,)]
    results.stop()


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_writer_does_not_inherit_task_context(pool: str, path: Path) -> None:
    """The first task to store a result starts the writer, whose log lines must not be attributed to that task."""
    run_patched(
        pool,
        load_program("sqlite_results/writer_context"),
        str(path),
    )


def test_results_store_is_chosen_by_url(path: Path) -> None:
    def made(url: str | None) -> ResultStore:
        settings = replace(Settings(), results=replace(Settings().results, url=url))
        return results_store(settings, lambda: pytest.fail("no publisher is needed"))

    assert isinstance(made(None), NullResults)
    assert isinstance(made("none"), NullResults)
    assert isinstance(made(f"sqlite:///{path}"), SqliteResults)
    with pytest.raises(SettingsError, match="mongodb"):
        made("mongodb://user:secret@host/")


def test_null_results_raises_instead_of_waiting() -> None:
    results = NullResults()
    called = threading.Event()
    results.start()
    results.store(meta(), called.set)
    assert called.is_set()
    assert results.flush(0)
    with pytest.raises(ResultsError, match="switched off"):
        results.wait("1", 60)
    with pytest.raises(ResultsError, match="switched off"):
        results.get("1")
    results.stop()
