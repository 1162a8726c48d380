"""Celery's AsyncResult reads our results and ours reads Celery's, with real workers and three result backends.

Each test makes the same calls in both directions, and expects the same.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import celery.exceptions
import pytest

from greenworker.errors import ResultTimeoutError
from tests.support import speed
from tests.support.celery_compat.either_tasks import ShopError
from tests.support.polling import wait_until
from tests.support.scene import OpenScene

WAIT = 20.0  # seconds for one result, on a machine that other tests share


@dataclass
class Pair:
    """A client of one kind and a worker of the other, sharing a result backend."""

    client: Any
    new_client: Callable[[], Any]  # returns a client that has not waited for a result yet

    def send(self, task: str, *args: Any, **options: Any) -> Any:
        return self.client.send_task(f"shop.{task}", list(args), **options)

    def outcome(self, task: str, *args: Any) -> Any:
        """Return the value of ``get``, or the exception that it raises."""
        try:
            return self.send(task, *args).get(timeout=WAIT)
        except Exception as exc:
            return exc


def reads(reader: str, broker: str, results: str, *marks: pytest.MarkDecorator) -> object:
    return pytest.param((reader, broker, results), id=f"{reader}-{broker} with {results}", marks=marks)


OURS, THEIRS = "celery reads ours", "ours reads celery's"


# test_both_ways.py covers the two other combinations of reader and backend in the quick tier.
@pytest.fixture(
    scope="module",
    params=[
        reads(OURS, "redis", "redis"),
        reads(THEIRS, "rabbitmq", "rpc"),
        reads(OURS, "rabbitmq", "rpc", pytest.mark.full),
        reads(THEIRS, "redis", "redis", pytest.mark.full),
        reads(OURS, "rabbitmq", "redis", pytest.mark.full),
        reads(THEIRS, "rabbitmq", "redis", pytest.mark.full),
    ],
)
def pair(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Pair]:
    reader, broker, results = request.param
    with open_module_scene(broker, results=results, worker={"concurrency": 20}) as scene:
        if reader == OURS:
            scene.start("worker")
            yield Pair(scene.celery, scene.new_celery)
        else:
            with scene.celery_worker():
                yield Pair(scene.client, lambda: scene.client)


@pytest.mark.parametrize(
    "value",
    [None, 0, "", [], "naïve 🦊", {"a": [1, {"b": None}]}, 2**70, [1.5, True], "x" * 1_000_000],
    ids=lambda value: repr(value)[:20],
)
def test_values_round_trip(pair: Pair, value: Any) -> None:
    assert pair.outcome("give", value) == value


def test_date_round_trips(pair: Pair) -> None:
    assert pair.outcome("give_time") == {"when": datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC)}


def test_project_exception_keeps_its_class(pair: Pair) -> None:
    found = pair.outcome("fails", "wrong", 3)
    assert type(found) is ShopError
    assert found.args == ("wrong", 3)


def test_a_chained_exception_comes_with_both_tracebacks(pair: Pair) -> None:
    result = pair.send("chained")
    with pytest.raises(ShopError, match="outer"):
        result.get(timeout=WAIT)
    assert result.failed() and result.state == "FAILURE"
    assert "KeyError: 'inner'" in result.traceback
    assert "direct cause" in result.traceback
    assert "ShopError" in result.traceback


def test_get_may_return_the_exception(pair: Pair) -> None:
    found = pair.send("fails", "x").get(timeout=WAIT, propagate=False)
    assert type(found) is ShopError


def test_unencodable_exception_does_not_hang_get(pair: Pair) -> None:
    found = pair.outcome("unspeakable")
    assert isinstance(found, ShopError)
    assert "object object at" in str(found)


def test_a_value_that_cannot_be_encoded_is_a_failure(pair: Pair) -> None:
    result = pair.send("unstorable")
    with pytest.raises(Exception, match="object"):
        result.get(timeout=WAIT)
    assert result.state == "FAILURE"


def test_retried_task_returns_its_final_result(pair: Pair) -> None:
    assert pair.outcome("flaky") == 1


def test_custom_state_is_visible_while_the_task_runs(pair: Pair, tmp_path: Path) -> None:
    # Once Celery's rpc client has waited for a result, it no longer polls its queue for states.
    result = pair.new_client().send_task("shop.held", [str(tmp_path / "seen"), "PROGRESS"])
    wait_until(lambda: result.state == "PROGRESS", WAIT, "the state PROGRESS")
    assert result.info == {"done": 1}
    assert not result.ready()
    (tmp_path / "seen").touch()
    assert result.get(timeout=WAIT) == "let go"
    assert result.ready() and result.successful() and result.state == "SUCCESS" and result.result == "let go"


def test_result_metadata(pair: Pair) -> None:
    before = datetime.now(UTC) - timedelta(seconds=1)
    result = pair.send("add", 1, 2)
    assert result.get(timeout=WAIT, interval=0.1) == 3
    assert before <= result.date_done.replace(tzinfo=UTC) <= datetime.now(UTC) + timedelta(seconds=1)
    assert not result.children
    assert result.traceback is None


def test_a_task_that_never_ran_is_pending_and_times_out(pair: Pair) -> None:
    result = pair.client.AsyncResult("nobody-sent-this")
    assert result.state == "PENDING" and not result.ready() and result.result is None
    begun = time.monotonic()
    with pytest.raises((ResultTimeoutError, celery.exceptions.TimeoutError)):
        result.get(timeout=0.3)
    speed.at_most(time.monotonic() - begun, 5, "seconds to time out")


@pytest.mark.quick_cases("celery reads ours")
def test_many_results_reach_their_callers(pair: Pair) -> None:
    results = [pair.send("add", number, 1) for number in range(200)]
    assert [result.get(timeout=WAIT) for result in results] == [number + 1 for number in range(200)]


def test_forget_removes_the_record(pair: Pair) -> None:
    result = pair.send("add", 2, 2)
    assert result.get(timeout=WAIT) == 4
    result.forget()
    assert pair.client.AsyncResult(result.id).state == "PENDING"
