"""AsyncResult on a fake store: Celery's API, and how long it tolerates a store outage."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

from greenworker import App
from greenworker.app import result as result_module
from greenworker.app.result import OUTAGE_RETRY_DELAY, OUTAGE_TIMEOUT, AsyncResult
from greenworker.errors import ResultsAwayError, ResultTimeoutError, TaskRevokedError
from greenworker.protocol.results import FAILURE, PENDING, RETRY, REVOKED, STARTED, SUCCESS, ResultMeta
from greenworker.settings import Settings

NOW = datetime(2031, 5, 6, tzinfo=UTC)


class FakeTime:
    """A fake ``time`` module whose clock only ``sleep`` advances."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class Store:
    """Serves ``records``. The next ``away`` waits fail as during an outage."""

    def __init__(self, clock: FakeTime) -> None:
        self._clock = clock
        self.records: dict[str, ResultMeta] = {}
        self.away = 0
        self.waits = 0

    def get(self, task_id: str) -> ResultMeta | None:
        return self.records.get(task_id)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        self.waits += 1
        if self.away:
            self.away -= 1
            raise ResultsAwayError("away")
        meta = self.records.get(task_id)
        if meta is None or meta.status not in {SUCCESS, FAILURE, REVOKED}:
            self._clock.sleep(timeout)
            raise ResultTimeoutError("not yet")
        return meta

    def forget(self, task_id: str) -> None:
        self.records.pop(task_id, None)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeTime:
    clock = FakeTime()
    monkeypatch.setattr(result_module, "time", clock)
    return clock


@pytest.fixture
def store(clock: FakeTime) -> Store:
    return Store(clock)


@pytest.fixture
def result(store: Store) -> AsyncResult:
    app = App("shop", settings=Settings())
    app.use_results(store)  # type: ignore[arg-type]
    return app.AsyncResult("1")


@pytest.mark.parametrize(
    ("meta", "answers"),
    [
        (None, (False, False, False)),
        (ResultMeta("1", STARTED), (False, False, False)),
        (ResultMeta("1", RETRY, ValueError("x")), (False, False, False)),
        (ResultMeta("1", SUCCESS, 3), (True, True, False)),
        (ResultMeta("1", FAILURE, ValueError("x")), (True, False, True)),
        (ResultMeta("1", REVOKED, TaskRevokedError("x")), (True, False, False)),
    ],
)
def test_status_methods_reflect_stored_state(
    store: Store, result: AsyncResult, meta: ResultMeta | None, answers: tuple[bool, bool, bool]
) -> None:
    if meta is not None:
        store.records["1"] = meta
    assert (result.ready(), result.successful(), result.failed()) == answers
    assert result.state == result.status == (PENDING if meta is None else meta.status)
    assert result.result is result.info is (None if meta is None else meta.result)


@pytest.mark.parametrize("meta", [ResultMeta("1", FAILURE, ValueError("x")), ResultMeta("1", REVOKED, ValueError("x"))])
def test_exceptions_are_raised_or_returned(store: Store, result: AsyncResult, meta: ResultMeta) -> None:
    store.records["1"] = meta
    for reader in (result.get, result.wait, result.maybe_throw):
        with pytest.raises(ValueError, match="x"):
            reader()
        assert reader(propagate=False) is meta.result


def test_maybe_throw_does_not_raise_retry_reason(store: Store, result: AsyncResult) -> None:
    store.records["1"] = ResultMeta("1", RETRY, ValueError("x"), traceback="Traceback")
    assert isinstance(result.maybe_throw(), ValueError)
    assert result.traceback == "Traceback"


def test_children_and_date_done_come_from_stored_result(store: Store, result: AsyncResult) -> None:
    children: list[Any] = [[["a", [["p", None], None]], None], [["b", None], [[["c", None], None]]], "d", 5, []]
    store.records["1"] = ResultMeta("1", SUCCESS, None, children=children, date_done=NOW)
    assert [child.id for child in result.children] == ["a", "b", "d"]
    assert result.date_done == NOW


def test_final_result_is_cached_until_forget(store: Store, result: AsyncResult) -> None:
    store.records["1"] = ResultMeta("1", SUCCESS, 3)
    assert result.get(timeout=1, interval=0.1) == 3
    store.records.clear()
    assert result.get() == 3 and result.state == SUCCESS and store.waits == 1
    result.forget()
    assert result.state == PENDING


def test_get_raises_after_timeout(result: AsyncResult, clock: FakeTime) -> None:
    with pytest.raises(ResultTimeoutError, match=r"task 1: no result after 12\.5 s"):
        result.get(timeout=12.5)
    assert clock.now == 12.5


def test_get_survives_brief_store_outage(store: Store, result: AsyncResult) -> None:
    store.away, store.records["1"] = 5, ResultMeta("1", SUCCESS, 3)
    assert result.get() == 3


def test_get_during_outage_gives_up_at_timeout_or_outage_limit(
    store: Store, result: AsyncResult, clock: FakeTime
) -> None:
    store.away = 1_000_000
    with pytest.raises(ResultsAwayError):
        result.get(timeout=2)
    assert clock.now == pytest.approx(2, abs=OUTAGE_RETRY_DELAY)
    with pytest.raises(ResultsAwayError):
        result.get()
    assert clock.now == pytest.approx(2 + OUTAGE_TIMEOUT, abs=2 * OUTAGE_RETRY_DELAY)
