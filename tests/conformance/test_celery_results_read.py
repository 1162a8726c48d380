"""Celery's AsyncResult reads our results and ours reads Celery's: real workers on either side, three pairs of places.

Each test runs the same calls against both pairs; what is expected stands once, below.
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
from tests.support.either_tasks import ShopError
from tests.support.polling import wait_until
from tests.support.scene import OpenScene

WAIT = 20.0  # seconds for one result, on a machine that other tests share


@dataclass
class Pair:
    """A client and a worker of the two kinds, whose results are kept in one place."""

    client: Any
    new_client: Callable[[], Any]  # one that has not waited for anything yet

    def send(self, task: str, *args: Any, **options: Any) -> Any:
        return self.client.send_task(f"shop.{task}", list(args), **options)

    def outcome(self, task: str, *args: Any) -> Any:
        """What ``get`` returns, or the exception that it raises."""
        try:
            return self.send(task, *args).get(timeout=WAIT)
        except Exception as exc:
            return exc


def reads(reader: str, broker: str, results: str, *marks: pytest.MarkDecorator) -> object:
    return pytest.param((reader, broker, results), id=f"{reader}-{broker} with {results}", marks=marks)


OURS, THEIRS = "celery reads ours", "ours reads celery's"


# test_both_ways has the two other pairs of a reader and a place in the quick tests.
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
def test_values_come_back(pair: Pair, value: Any) -> None:
    assert pair.outcome("give", value) == value


def test_a_date_comes_back(pair: Pair) -> None:
    assert pair.outcome("give_time") == {"when": datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC)}


def test_an_exception_of_the_project_comes_back_as_itself(pair: Pair) -> None:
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


def test_an_exception_that_cannot_be_encoded_still_ends_the_wait(pair: Pair) -> None:
    found = pair.outcome("unspeakable")
    assert isinstance(found, ShopError)
    assert "object object at" in str(found)


def test_a_value_that_cannot_be_encoded_is_a_failure(pair: Pair) -> None:
    result = pair.send("unstorable")
    with pytest.raises(Exception, match="object"):
        result.get(timeout=WAIT)
    assert result.state == "FAILURE"


def test_a_retried_task_ends_well(pair: Pair) -> None:
    assert pair.outcome("flaky") == 1


def test_a_state_of_the_tasks_own_is_seen_on_the_way(pair: Pair, tmp_path: Path) -> None:
    # Celery's rpc client does not look at its queue any more for states once it has waited for a result.
    result = pair.new_client().send_task("shop.held", [str(tmp_path / "seen"), "PROGRESS"])
    wait_until(lambda: result.state == "PROGRESS", WAIT, "the state PROGRESS")
    assert result.info == {"done": 1}
    assert not result.ready()
    (tmp_path / "seen").touch()
    assert result.get(timeout=WAIT) == "let go"
    assert result.ready() and result.successful() and result.state == "SUCCESS" and result.result == "let go"


def test_the_rest_of_the_record(pair: Pair) -> None:
    before = datetime.now(UTC) - timedelta(seconds=1)
    result = pair.send("add", 1, 2)
    assert result.get(timeout=WAIT, interval=0.1) == 3
    assert before <= result.date_done.replace(tzinfo=UTC) <= datetime.now(UTC) + timedelta(seconds=1)
    assert not result.children
    assert result.traceback is None


@pytest.mark.timing
def test_a_task_that_never_ran_is_pending_and_times_out(pair: Pair) -> None:
    result = pair.client.AsyncResult("nobody-sent-this")
    assert result.state == "PENDING" and not result.ready() and result.result is None
    begun = time.monotonic()
    with pytest.raises((ResultTimeoutError, celery.exceptions.TimeoutError)):
        result.get(timeout=0.3)
    assert time.monotonic() - begun < 5


def test_many_results_come_to_those_who_wait(pair: Pair) -> None:
    results = [pair.send("add", number, 1) for number in range(200)]
    assert [result.get(timeout=WAIT) for result in results] == [number + 1 for number in range(200)]


def test_forget_removes_the_record(pair: Pair) -> None:
    result = pair.send("add", 2, 2)
    assert result.get(timeout=WAIT) == 4
    result.forget()
    assert pair.client.AsyncResult(result.id).state == "PENDING"
