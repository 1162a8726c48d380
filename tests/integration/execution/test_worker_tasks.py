"""How a real worker handles what tasks do: retries, rejections, coroutines, exits, states and strategies.

One worker per pool and broker serves all tests in turn, so each test also shows that the earlier ones left it intact.
"""

from __future__ import annotations

import itertools
import re
import statistics
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from greenworker import MaxRetriesExceededError, Reject
from greenworker.errors import TaskRevokedError, UnstorableResultError
from greenworker.protocol.results import FAILURE, PENDING, RETRY, REVOKED, STARTED, SUCCESS
from tests.support import speed, tasks
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.tasks import SLOTS, ShopError

PROMPT = 0.1  # seconds by which a limit may be late for code that yields
OF_ALL_NOTES = ("id", "task", "retries", "at")
EXITS = ("SystemExit", "KeyboardInterrupt", "GreenletExit", "GeneratorExit", "CancelledError")


# --- plain runs -------------------------------------------------------------------------------------------------------


def test_get_returns_result(cell: Scene) -> None:
    assert cell.run("add", 2, 3) == 5
    result = cell.call("add", "ü", "🦊")
    assert result.get(15) == "ü🦊"
    assert (result.state, result.successful(), result.failed(), result.ready()) == (SUCCESS, True, False, True)


def test_get_raises_what_the_task_raised(cell: Scene) -> None:
    result = cell.call("fail", "nothing left")
    with pytest.raises(ShopError) as raised:
        result.get(15)
    assert raised.value.args == ("nothing left", 7)
    assert (result.state, result.failed()) == (FAILURE, True)
    assert result.traceback is not None
    assert re.search(r'/tasks\.py", line \d+, in fail', result.traceback)
    assert "nothing left" in result.traceback
    assert "greenworker/execution" not in result.traceback, "the worker's own frames are no help"


def test_forget_removes_the_result(cell: Scene) -> None:
    result = cell.call("add", 1)
    result.get(15)
    result.forget()
    assert (result.state, cell.client.AsyncResult(result.id).state) == (PENDING, PENDING)


def test_direct_call_runs_inline(cell: Scene) -> None:
    """Outside a worker it needs no broker, and inside a task it sends no message."""
    assert tasks.inner(5) == [5, True, None, 0]
    assert cell.run("calls") == [[5, True, None, 0], True, False]


def test_a_task_publishes_tasks(cell: Scene) -> None:
    parent = cell.call("publishes", 25)
    children = [cell.client.AsyncResult(task_id) for task_id in parent.get(15)]
    notes = cell.wait_notes(25, *children)
    assert sorted(note["number"] for note in notes) == list(range(25))
    assert {(note["root_id"], note["parent_id"]) for note in notes} == {(parent.id, parent.id)}


# --- retries ----------------------------------------------------------------------------------------------------------


def test_retries_until_it_succeeds(cell: Scene) -> None:
    result = cell.call("flaky", 2)
    assert result.get(15) == 2
    notes = cell.notes(result)
    assert [note["retries"] for note in notes] == [0, 1, 2]
    assert all(later["at"] - sooner["at"] >= 0.05 for sooner, later in itertools.pairwise(notes))


ARGUMENTS_OF_LAST_TRY = {
    "retry": [[1, 2], [3]],
    "autoretry": [[1, 2], [3]],
    "raised by hand": [[1, 2], [3]],
    "new args": [[1], [3]],
    "new kwargs": [[1, 2], [1]],
}


def test_retry_gets_original_arguments(cell: Scene) -> None:
    """Changes that the previous attempt made to them are discarded."""
    results = {how: cell.call("empties", how, [1, 2], kwargs={"more": {"items": [3]}}) for how in ARGUMENTS_OF_LAST_TRY}
    assert {how: result.get(15) for how, result in results.items()} == ARGUMENTS_OF_LAST_TRY


def test_eager_retry_gets_original_arguments() -> None:
    for how, expected in ARGUMENTS_OF_LAST_TRY.items():
        assert tasks.empties.apply((how, [1, 2]), {"more": {"items": [3]}}).get() == expected


def test_state_is_retry_while_waiting_for_retry(cell: Scene) -> None:
    result = cell.call("waits")
    wait_until(lambda: result.state == RETRY, 15.0, "state RETRY")
    assert isinstance(result.result, ShopError)
    assert result.result.args == ("not yet",)
    assert "in waits" in (result.traceback or "")
    assert not result.ready()


def test_exhausted_retries_raise_last_exception(cell: Scene) -> None:
    result = cell.call("flaky", 99)
    with pytest.raises(ShopError, match="try 3"):
        result.get(15)
    assert [note["retries"] for note in cell.notes(result)] == [0, 1, 2, 3]


def test_exhausted_retries_without_exception_raise_max_retries_exceeded(cell: Scene) -> None:
    result = cell.call("gives_up")
    with pytest.raises(MaxRetriesExceededError, match=r"tests\.gives_up"):
        result.get(15)
    assert [note["retries"] for note in cell.notes(result)] == [0, 1, 2]


def test_backoff_doubles_and_jitter_shortens(cell: Scene) -> None:
    doubling, jittered = cell.call("backoff"), [cell.call("jitter") for _ in range(3)]
    with pytest.raises(ConnectionError, match="again"):
        doubling.get(15)
    for pause, due in zip(pauses(cell.notes(doubling)), (1.0, 2.0), strict=True):
        assert pause >= due
        speed.at_most(pause, due + 0.7, "seconds until the retry")
    for result in jittered:
        with pytest.raises(ConnectionError):
            result.get(15)
    gaps = [pause for result in jittered for pause in pauses(cell.notes(result))]
    assert len(gaps) == 12
    speed.at_most(statistics.median(gaps), 0.4 + PROMPT, "median seconds until a retry, with retry_backoff_max = 0.4")
    assert max(gaps) - min(gaps) > 0.05, "without jitter they would all be alike"


def pauses(notes: list[dict[str, Any]]) -> list[float]:
    """Return the seconds between consecutive runs."""
    return [later["at"] - sooner["at"] for sooner, later in itertools.pairwise(notes)]


# --- reject, ignore, expiry -------------------------------------------------------------------------------------------


def test_reject_goes_to_the_dead_letter_queue(cell: Scene) -> None:
    cell.dead_letters()
    result = cell.call("rejects", headers={"tenant": "acme"}, priority=3)
    (letter,) = cell.wait_dead_letters(1)
    assert letter.headers["x-greenworker-kind"] == "rejected"
    assert letter.headers["x-greenworker-reason"] == "not mine"
    assert letter.headers["x-greenworker-queue"] == "celery"
    assert (letter.headers["id"], letter.headers["task"]) == (result.id, "tests.rejects")
    assert letter.headers["tenant"] == "acme"
    assert letter.payload[:2] == [[], {}]
    assert len(cell.notes(result)) == 1
    assert repr(result.get(15, propagate=False)) == repr(Reject("not mine"))


def test_reject_with_requeue_runs_again(cell: Scene) -> None:
    result = cell.call("picky")
    assert result.get(15) == "taken"
    assert [note["redelivered"] for note in cell.notes(result)] == [False, True]
    assert [note["retries"] for note in cell.notes(result)] == [0, 0]


def test_ignore_leaves_no_result(cell: Scene) -> None:
    result = cell.call("ignores")
    cell.wait_notes(1, result)
    cell.workers[0].wait_for_line(rf"tests\.ignores\[{result.id}\] asked to be ignored")
    cell.run("add", 1)  # results are written in order, so an earlier one would be stored by now
    assert result.state == PENDING
    assert len(cell.notes(result)) == 1


def test_expired_task_is_not_run(cell: Scene) -> None:
    result = cell.call("add", 1, expires=datetime.now(UTC) - timedelta(seconds=1))
    with pytest.raises(TaskRevokedError, match="expired"):
        result.get(15)
    assert result.state == REVOKED
    assert cell.notes(result) == []


# --- async def, exits -------------------------------------------------------------------------------------------------


def test_coroutines_run(cell: Scene) -> None:
    results = [cell.call("async_add", number, 1) for number in range(20)]
    assert [result.get(15) for result in results] == list(range(1, 21))
    failed = cell.call("async_fail")
    with pytest.raises(ShopError, match="awaited"):
        failed.get(15)
    assert "in async_fail" in (failed.traceback or "")


@pytest.mark.quick_cases("sqlite")
def test_coroutines_and_green_tasks_publish_and_store_states_concurrently(cell: Scene) -> None:
    """The worker's connections, locks and stores are green, but coroutines run on native threads."""
    parents = [cell.call(name, number) for number in range(1, 31) for name in ("async_publishes", "publishes")]
    children = [cell.client.AsyncResult(task_id) for parent in parents for task_id in parent.get(15)]
    cell.wait_notes(30 * 2 + sum(range(31)), *children)


@pytest.mark.parametrize("kind", EXITS)
def test_exit_exceptions_in_tasks_leak_no_slot(cell: Scene, kind: str) -> None:
    results = [cell.call("exits", kind) for _ in range(2 * SLOTS + 1)]
    for result in results:
        stored = result.get(15, propagate=False)
        assert kind in repr(stored), "what was raised is told"
        assert result.state == FAILURE
    meeting = [cell.call("meets") for _ in range(SLOTS)]
    assert [result.get(15) for result in meeting] == ["met"] * SLOTS, "not all slots are left"


def test_exit_exceptions_in_coroutines_harm_neither_loop_nor_other_tasks(cell: Scene) -> None:
    neighbours = [cell.call("slowly", 0.7) for _ in range(2)]
    for kind in EXITS:
        results = [cell.call("async_exits", kind) for _ in range(3)]
        assert all(kind in repr(result.get(15, propagate=False)) for result in results)
    assert cell.run("async_child_exits") == "caught"
    assert [result.get(15) for result in neighbours] == ["slept"] * 2
    assert cell.run("async_add", 1, 2) == 3


def test_unprintable_outcome_is_reported_without_rerunning_task(cell: Scene) -> None:
    cell.dead_letters()
    returned, raised, retried = (cell.call("unprintable", how) for how in ("return", "raise", "retry"))
    with pytest.raises(UnstorableResultError, match=r"Unprintable.* cannot be encoded as json"):
        returned.get(15)
    for result in (raised, retried):
        stored = result.get(15, propagate=False)
        assert type(stored).__name__ == "UnprintableError"
        assert stored.args == ("<Unprintable, its repr raised RuntimeError>",)
    rejected = cell.call("unprintable", "reject")
    (letter,) = cell.wait_dead_letters(1)
    assert letter.headers["x-greenworker-reason"] == "<Unprintable, its str raised RuntimeError>"
    runs = [len(cell.notes(result)) for result in (returned, raised, retried, rejected)]
    assert runs == [1, 1, 2, 1]


# --- states -----------------------------------------------------------------------------------------------------------


def test_started_and_custom_states_are_stored(cell: Scene) -> None:
    gate = cell.folder / "gate"
    result = cell.call("tracked", str(gate))
    wait_until(lambda: result.state == STARTED, 15.0, "state STARTED")
    assert result.result["hostname"].startswith("worker@")
    gate.touch()
    wait_until(lambda: result.state == "PROGRESS", 15.0, "state PROGRESS")
    assert result.result == {"done": 1, "of": 2}
    assert not result.ready()
    Path(f"{gate}.2").touch()
    assert result.get(15) == "done"
    Path(f"{gate}.2").unlink()
    gate.unlink()


def test_rate_limit_does_not_delay_other_tasks(cell: Scene) -> None:
    sent_at = time.time()
    limited = [cell.call("limited") for _ in range(15)]
    others = [cell.call("add", number) for number in range(10)]
    for result in others:
        result.get(15)
    starts = sorted(note["at"] for note in cell.wait_notes(15, *limited))
    assert starts[-1] - sent_at > 14 * 0.1 - 0.15, "faster than 10 a second"
    speed.at_least(
        starts[-1] - starts[0], 14 * 0.1 - 0.15, "seconds from the first start, which may be late, to the last"
    )
    others_at = max(note["at"] for note in cell.notes(*others))
    speed.at_most(others_at - sent_at, starts[-1] - sent_at, "seconds until the others had started")


# --- custom strategies and requests -----------------------------------------------------------------------------------


def test_custom_strategy_and_request_are_used(cell: Scene) -> None:
    """The task names its own ``Strategy`` and ``Request``."""
    cell.dead_letters()
    result = cell.call("special", headers={"tenant": "acme"})
    assert result.get(15) == {"tenant": "acme", "marked": "MarkedRequest"}
    refused = cell.call("special", kwargs={"refuse": True})
    with pytest.raises(ValueError, match="this strategy refuses it"):
        refused.get(15)
    (letter,) = cell.wait_dead_letters(1)
    assert letter.headers["x-greenworker-kind"] == "strategy"
    assert "this strategy refuses it" in letter.headers["x-greenworker-reason"]
    events = Counter((note["event"], note.get("message")) for note in cell.journal.lines() if "event" in note)
    assert events["strategy", result.id] == events["strategy", refused.id] == 1
    prepared = cell.workers[0].output.count("a strategy for tests.special")
    assert prepared == 1, "once a task, when the consumer starts"


HARD_LIMIT = [("timeout", False, 0.6), ("failure", "TimeLimitExceeded")]
TOLD = {
    "succeeds": [("success", False, "'succeeds'")],
    "fails": [("failure", "ZeroDivisionError"), ("success", True, None)],
    "is tried again": [
        *(("retry", "Retry"), ("failure", "Retry"), ("success", True, None)),
        *(("accepted", True), ("success", False, "'is tried again'")),
    ],
    "is slow": [("timeout", True, 0.3), ("failure", "SoftTimeLimitExceeded"), ("success", True, None)],
    "is too slow": HARD_LIMIT,
}


def test_custom_request_gets_same_callbacks_as_in_celery(cell: Scene) -> None:
    for how, expected in TOLD.items():
        result = cell.call("seen", how)
        notes = cell.wait_notes(len(expected) + 1, result)
        told = [tuple(value for name, value in note.items() if name not in OF_ALL_NOTES) for note in notes]
        assert told == [("accepted", True), *expected], how


def test_celery_style_strategy_works(cell: Scene) -> None:
    cell.dead_letters()
    demo = cell.call("seen", "never", headers={"tenant": "demo"})
    assert [(note["payload"], note["event"]) for note in cell.wait_notes(1, demo)] == [(["never"], "demo")]
    banned = cell.call("seen", "never", headers={"tenant": "banned"})
    (letter,) = cell.wait_dead_letters(1)
    assert letter.headers["x-greenworker-kind"] == "rejected"
    assert cell.run("seen", "at last", headers={"tenant": "good"}) == "at last"
    assert cell.notes(banned) == []


def unacked(rabbitmq: RabbitMQ, vhost: str) -> int:
    """Return the number of unacked messages in all queues of ``vhost``."""
    counts = f'rabbit_amqqueue:info_all(<<"{vhost}">>, [messages_unacknowledged])'
    return int(rabbitmq.evaluate(f"lists:sum([N || [{{messages_unacknowledged, N}}] <- {counts}])."))


def test_acks_late_runs_again_and_acks_early_does_not(rabbitmq: RabbitMQ, open_scene: OpenScene) -> None:
    """A killed process loses the tasks that it acked at their start, and no others."""
    scene = open_scene("rabbitmq")
    gate = scene.folder / "gate"
    with scene.worker() as worker:
        [early], [late] = scene.send("held_early", str(gate)), scene.send("held", str(gate))
        wait_until(lambda: len(scene.ids("begin")) == 2, what="both run")
        vhost = scene.url.rpartition("/")[2]
        wait_until(lambda: unacked(rabbitmq, vhost) == 1, what="the ack of the early one")
        worker.kill()
        gate.touch()
        worker.start()
        wait_until(lambda: scene.ids("begin").count(late) == 2, what="the late one runs again")
        scene.wait_notes(1, *scene.send("add", 1))
        assert worker.stop() == 0
    assert scene.ids("begin").count(early) == 1
