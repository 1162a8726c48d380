"""Task events: which each outcome sends, their order relative to the result and the ack, and when none are sent."""

from __future__ import annotations

from typing import Any

import pytest

from greenworker.errors import MalformedMessage, NotRegistered, Retry
from greenworker.execution.disposal import RULES
from greenworker.execution.outcome import (
    Failed,
    Ignored,
    Outcome,
    Rejected,
    Requeued,
    Retried,
    Revoked,
    Succeeded,
    TimedOut,
)
from greenworker.protocol.message import decode_task
from tests.support.execution.fakes import make_request
from tests.support.execution.settling import SettlerBench

ERROR = ValueError("wrong")
FAILED = {"exception": "ValueError('wrong')", "traceback": "Traceback ..."}
TOLD: dict[str, tuple[Outcome, list[tuple[str, dict[str, Any]]]]] = {
    "succeeded": (Succeeded([4]), [("task-succeeded", {"result": "[4]"})]),
    "failed": (Failed(ERROR, "Traceback ..."), [("task-failed", FAILED)]),
    "timed out": (TimedOut(3.0), [("task-failed", {"exception": "TimeLimitExceeded(3.0)", "traceback": ""})]),
    "retried": (Retried(Retry(exc=ERROR, when=5.0), "Traceback ..."), [("task-retried", FAILED)]),
    "expired": (Revoked("expired"), [("task-revoked", {"terminated": False, "signum": None, "expired": True})]),
    "terminated": (Revoked("terminated"), [("task-revoked", {"terminated": True, "signum": None, "expired": False})]),
    "ignored": (Ignored(), []),
    "rejected": (
        Rejected("no", requeue=False),
        [
            ("task-failed", {"exception": "Reject('no', False)", "traceback": ""}),
            ("task-rejected", {"requeue": False}),
        ],
    ),
    "rejected, requeue": (Rejected("no", requeue=True), [("task-rejected", {"requeue": True})]),
    "put back": (Requeued(), [("task-rejected", {"requeue": True})]),
    "a result that cannot be stored": (Succeeded(object), [("task-failed", {"traceback": ""})]),
}


def test_every_outcome_is_in_the_table() -> None:
    assert {type(outcome) for outcome, _ in TOLD.values()} == set(RULES)


@pytest.mark.parametrize("name", TOLD)
def test_outcome_sends_expected_events(name: str) -> None:
    outcome, expected = TOLD[name]
    bench = SettlerBench()
    bench.settle(outcome)
    started, *told = bench.events.told
    assert started == ("task-started", {"uuid": "id-1"})
    assert [kind for kind, _ in told] == [kind for kind, _ in expected]
    for (_, fields), (_, wanted) in zip(told, expected, strict=True):
        assert fields["uuid"] == "id-1"
        assert {key: fields[key] for key in wanted} == wanted


def test_events_follow_the_result_and_come_before_the_ack() -> None:
    bench = SettlerBench()
    bench.results.held = True
    request = bench.settle(Succeeded(4))
    assert [kind for kind, _ in bench.events.told] == ["task-started"], "told before the result was stored"
    settled: list[object] = []
    bench.events.send_encoded = lambda event: settled.append(request.delivery.settled)  # type: ignore[method-assign]
    bench.results.release()
    assert settled == [None]
    assert request.delivery.settled is not None


def test_unknown_task_sends_task_failed_event() -> None:
    bench = SettlerBench()
    request = make_request(source=bench.source)
    message = decode_task(request.delivery.envelope, ["json"])
    for refused in bench.middleware.new.on_refused:
        refused(request.delivery, message, NotRegistered("no such task"))
        refused(request.delivery, None, MalformedMessage("no task: nobody knows its id"))
    assert bench.events.told == [("task-failed", {"uuid": "id-1", "exception": "NotRegistered('no such task')"})]


@pytest.mark.parametrize("who", ["nobody asked", "the task does not want it"])
def test_no_events_when_disabled_for_worker_or_task(who: str) -> None:
    bench = SettlerBench()
    if who == "nobody asked":
        bench.events.task_events = False
    else:
        bench.app.tasks["tests.add"].send_events = False
    bench.settle(Succeeded(4))
    bench.settle(Failed(ERROR, ""))
    assert bench.events.told == []
