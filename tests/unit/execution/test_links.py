"""Links: which ones follow each outcome, in what order, and that a faulty link does not affect its task."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from greenworker.broker.delivery import Settlement
from greenworker.broker.publisher import Replacement
from greenworker.broker.replacer import Addition, Fate
from greenworker.errors import Retry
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
from greenworker.execution.request import Request
from greenworker.protocol.message import TaskMessage, decode_task
from tests.support.execution.fakes import RecordingSource, make_delivery
from tests.support.execution.settling import SettlerBench
from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.programs import load_program

HAS_ID = {"task_id": "next"}
NO_REST = {"chain": None}
FAILED = Failed(ValueError("wrong"), "Traceback ...")


@pytest.fixture
def bench(caplog: pytest.LogCaptureFixture) -> SettlerBench:
    caplog.set_level(logging.INFO)
    return SettlerBench()


def signature(task: str = "other.note", *args: Any, **more: Any) -> dict[str, Any]:
    """Return a signature dict as a Celery client sends it."""
    plain = {"task": task, "args": list(args), "kwargs": {}, "options": {}, "subtask_type": None, "immutable": False}
    return {**plain, **more}


def sent(bench: SettlerBench) -> list[TaskMessage]:
    return [decode_task(each.outgoing.envelope, ["json"]) for each in bench.replacer.replacements]


def test_link_gets_result_as_first_argument_and_parent_and_root_ids(bench: SettlerBench) -> None:
    bench.settle(Succeeded(4), callbacks=[signature("other.note", 1)], root_id="root")
    [message] = sent(bench)
    assert (message.task, message.args) == ("other.note", [4, 1])
    assert (message.parent_id, message.root_id) == ("id-1", "root")
    assert bench.results.documents[0]["children"] == [[[message.id, None], None]]


def test_immutable_link_gets_only_its_own_arguments(bench: SettlerBench) -> None:
    bench.settle(Succeeded(4), callbacks=[signature("other.note", 1, immutable=True)])
    assert sent(bench)[0].args == [1]


def test_link_options_are_applied(bench: SettlerBench) -> None:
    options = {"queue": "others", "priority": 3, "task_id": "given", "countdown": 5, "retry_policy": {"max": 1}}
    bench.settle(Succeeded(4), callbacks=[signature(options={**options, "link": [signature("third")]})])
    [entry], [message] = bench.replacer.replacements, sent(bench)
    assert (entry.outgoing.routing_key, message.priority, message.id) == ("others", 3, "given")
    assert message.eta is not None
    assert [link["task"] for link in message.callbacks or ()] == ["third"]


def test_result_is_stored_then_links_are_confirmed_then_task_is_acked(bench: SettlerBench) -> None:
    bench.results.held = True
    steps: list[Any] = []
    bench.replacer.before = lambda entry: steps.append((type(entry), list(bench.settlements)))
    bench.settle(Succeeded(4), callbacks=[signature("a"), signature("b"), signature("c")])
    assert (bench.replacer.replacements, bench.settlements) == ([], [])
    bench.results.release()
    assert steps == [(Addition, []), (Addition, []), (Replacement, [])]
    assert [message.task for message in sent(bench)] == ["a", "b", "c"]
    assert bench.settlements == [Settlement.ACK]


def test_links_are_sent_if_result_is_ignored(bench: SettlerBench) -> None:
    bench.settle(Succeeded(4), callbacks=[signature()], ignore_result=True)
    assert bench.results.documents == []
    assert len(sent(bench)) == 1


def test_links_are_sent_after_early_ack(bench: SettlerBench) -> None:
    bench.settle(Succeeded(4), callbacks=[signature("a"), signature("b")], acks_late=False)
    assert [message.task for message in sent(bench)] == ["a", "b"]
    assert bench.settlements == [Settlement.ACK]


def test_rejected_task_sends_errbacks_before_dead_letter(bench: SettlerBench) -> None:
    follow = {"errbacks": [signature("a"), signature("b")], "chain": [signature(options=HAS_ID)]}
    bench.settle(Rejected("no stock", requeue=False), **follow)
    *errbacks, letter = bench.replacer.replacements
    assert [type(entry) for entry in (*errbacks, letter)] == [Addition, Addition, Replacement]
    assert [message.task for message in sent(bench)[:2]] == ["a", "b"]
    assert letter.outgoing.routing_key == "celery.dead"
    assert [document["status"] for document in bench.results.documents] == ["FAILURE", "FAILURE"]
    assert bench.settlements == [Settlement.ACK]


@pytest.mark.parametrize("outcome", [Ignored(), Revoked("expired"), Requeued(), Rejected("later", requeue=True)])
def test_ignored_revoked_and_requeued_tasks_send_no_links(bench: SettlerBench, outcome: Outcome) -> None:
    bench.settle(outcome, callbacks=[signature()], errbacks=[signature()], chain=[signature()])
    assert bench.replacer.replacements == []


def test_a_retry_keeps_its_links_and_sends_none(bench: SettlerBench) -> None:
    bench.settle(Retried(Retry(when=5.0), ""), callbacks=[signature("a")], errbacks=[signature("b")])
    [message] = sent(bench)
    assert (message.task, message.retries) == ("tests.add", 1)
    assert [link["task"] for link in [*(message.callbacks or ()), *(message.errbacks or ())]] == ["a", "b"]


@pytest.mark.parametrize("outcome", [FAILED, TimedOut(3.0)])
def test_unregistered_errback_is_sent_with_task_id(bench: SettlerBench, outcome: Outcome) -> None:
    bench.settle(outcome, errbacks=[signature("other.errback", 1)], callbacks=[signature()])
    [message] = sent(bench)
    assert (message.task, message.args) == ("other.errback", ["id-1", 1])
    assert (message.parent_id, message.root_id) == ("id-1", "id-1")


def test_registered_errback_is_called_or_sent_depending_on_its_parameters(bench: SettlerBench) -> None:
    calls: list[Any] = []

    @bench.app.task(name="new")
    def new(request: Any, exc: Any, traceback: Any, extra: int = 0) -> None:
        calls.append((request.id, request.args, exc, traceback, extra))

    @bench.app.task(name="old")
    def old(task_id: str) -> None:
        raise AssertionError("sent, not called")

    @bench.app.task(name="bound", bind=True)
    def bound(self: Any, request: Any, exc: Any, traceback: Any) -> None:
        raise AssertionError("sent, not called")

    bench.settle(FAILED, errbacks=[signature("new", 7), signature("old"), signature("bound")], args=[1, 2])
    assert calls == [("id-1", [1, 2], FAILED.error, "Traceback ...", 7)]
    assert [message.task for message in sent(bench)] == ["old", "bound"]
    assert bench.settlements == [Settlement.ACK]


def test_errback_exception_does_not_affect_task_or_other_errbacks(
    bench: SettlerBench, caplog: pytest.LogCaptureFixture
) -> None:
    @bench.app.task(name="raises")
    def raises(request: Any, exc: Any, traceback: Any) -> None:
        raise RuntimeError("errback")

    bench.settle(FAILED, errbacks=[signature("raises"), signature("sent")])
    assert "tests.add[id-1]: its link_error raises raised" in caplog.text
    assert (bench.states, bench.settlements) == (["FAILURE"], [Settlement.ACK])
    assert [message.task for message in sent(bench)] == ["sent"]


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_hanging_errback_is_interrupted_and_slot_continues(pool: str) -> None:
    """An errback has its own time limit. The next errback is still called, and the next task is unaffected."""
    scene = load_program("links/hanging_errback")
    assert run_patched(pool, scene).splitlines()[-1] == "passed"


def test_no_errback_is_called_while_the_worker_stops(bench: SettlerBench, caplog: pytest.LogCaptureFixture) -> None:
    @bench.app.task(name="new")
    def new(request: Any, exc: Any, traceback: Any) -> None:
        raise AssertionError("called")

    bench.settle(Requeued(), errbacks=[signature("new"), signature("sent")], acks_late=False)
    assert "tests.add[id-1]: its link_error new is not called" in caplog.text
    assert [message.task for message in sent(bench)] == ["sent"]


def test_next_chain_step_carries_remaining_steps(bench: SettlerBench) -> None:
    chain = [signature("third"), signature("second", 1, options={"task_id": "s"})]
    bench.settle(Succeeded(4), chain=chain)
    [message] = sent(bench)
    assert (message.task, message.id, message.args) == ("second", "s", [4, 1])
    assert message.chain == [signature("third")]


def test_a_failure_fails_the_rest_of_its_chain(bench: SettlerBench) -> None:
    """Otherwise a caller waiting for the last task would wait forever."""
    bench.settle(FAILED, chain=[signature(options={"task_id": "third"}), signature(options={"task_id": "second"})])
    assert [(each["task_id"], each["status"]) for each in bench.results.documents] == [
        ("third", "FAILURE"),
        ("second", "FAILURE"),
        ("id-1", "FAILURE"),
    ]
    assert bench.replacer.replacements == []


def test_groups_and_chains_as_links(bench: SettlerBench) -> None:
    group = signature("celery.group", kwargs={"tasks": [signature("a"), signature("b")]}, subtask_type="group")
    chain = signature(
        "celery.chain", kwargs={"tasks": [signature("c", options=NO_REST), signature("d")]}, subtask_type="chain"
    )
    bench.settle(Succeeded(4), callbacks=[group, chain])
    messages = sent(bench)
    assert [(message.task, message.args) for message in messages] == [("a", [4]), ("b", [4]), ("c", [4])]
    assert messages[2].chain == [signature("d")]


def test_a_chain_in_a_group_in_a_chain_keeps_its_steps(bench: SettlerBench) -> None:
    """``first | group(a | b | c, d) | last``. A message lists its chain in reverse, with the next step last."""
    inner = signature("celery.chain", kwargs={"tasks": [*map(signature, "abc")]}, subtask_type="chain")
    group = signature("celery.group", kwargs={"tasks": [inner, signature("d")]}, subtask_type="group")
    bench.settle(Succeeded(4), chain=[signature("last"), group])
    assert [(message.task, [step["task"] for step in message.chain or ()]) for message in sent(bench)] == [
        ("a", ["last", "c", "b"]),
        ("d", ["last"]),
    ]


@pytest.mark.parametrize(
    ("link", "what"),
    [
        ("text", "expected a signature"),
        ({"args": []}, "expected a name"),
        (signature(args={}), None),
        (signature(args="text"), "args must be a list"),
        (signature(options={"countdown": "soon"}), "countdown: expected a number"),
        (signature(options={"priority": 999}), "expected an integer from 0 to 255"),
        (signature(options={"serializer": "none"}), "EncodeError"),
        (signature(subtask_type="chord"), "a chord's tasks: expected a list of signatures"),
        (signature(subtask_type="group"), "expected a list of signatures"),
    ],
)
@pytest.mark.parametrize("kind", ["callbacks", "errbacks"])
def test_invalid_link_is_logged_and_others_are_sent(
    bench: SettlerBench, caplog: pytest.LogCaptureFixture, link: Any, what: str | None, kind: str
) -> None:
    outcome = Succeeded(4) if kind == "callbacks" else FAILED
    bench.settle(outcome, **{kind: [link, signature("good")]})
    assert sent(bench)[-1].task == "good"
    assert bench.settlements == [Settlement.ACK]
    if what is not None:
        assert what in caplog.text
        assert "tests.add[id-1]" in caplog.text


def test_result_that_cannot_be_encoded_for_link_is_logged(
    bench: SettlerBench, caplog: pytest.LogCaptureFixture
) -> None:
    bench.settle(Succeeded(object()), callbacks=[signature()], ignore_result=True)
    assert "tests.add[id-1]: its link other.note is not sent: EncodeError" in caplog.text
    assert bench.settlements == [Settlement.ACK]


def test_result_too_deep_for_next_step_fails_rest_of_chain(
    bench: SettlerBench,
) -> None:
    value: list[Any] = []
    for _ in range(198):  # within the depth limit as a result, but not when nested in a message
        value = [value]
    bench.settle(
        Succeeded(value),
        chain=[signature(options={"task_id": "third"}), signature(options={"task_id": "second"})],
    )
    assert [(each["task_id"], each["status"]) for each in bench.results.documents] == [
        ("second", "FAILURE"),
        ("third", "FAILURE"),
        ("id-1", "SUCCESS"),
    ]
    assert bench.results.documents[0]["result"]["exc_type"] == "EncodeError"


def test_unstorable_result_triggers_errbacks(bench: SettlerBench) -> None:
    bench.settle(Succeeded(object()), callbacks=[signature("link", immutable=True)], errbacks=[signature("errback")])
    assert bench.states == ["FAILURE"]
    assert [message.task for message in sent(bench)] == ["errback"]


def test_chord_on_unsupported_store_is_logged_and_task_succeeds(
    bench: SettlerBench, caplog: pytest.LogCaptureFixture
) -> None:
    bench.settle(Succeeded(4), chord=signature("the.body"), group="g")
    assert "chords need [results] url to be Redis, PostgreSQL or the embedded store" in caplog.text
    assert (bench.states, bench.settlements) == (["SUCCESS"], [Settlement.ACK])


def test_unsendable_step_fails_rest_of_chain(bench: SettlerBench) -> None:
    bench.replacer.before = lambda entry: Fate.UNSENDABLE
    bench.settle(Succeeded(4), chain=[signature(options={"task_id": "last"}), signature(options=HAS_ID)])
    failed = [document["task_id"] for document in bench.results.documents if document["status"] == "FAILURE"]
    assert failed == ["next", "last"]


def test_each_unsendable_link_is_logged_and_marked_failed(
    bench: SettlerBench, caplog: pytest.LogCaptureFixture
) -> None:
    bench.replacer.before = lambda entry: Fate.UNSENDABLE
    bench.settle(Succeeded(4), callbacks=[signature("a"), signature("b")])
    assert caplog.text.count("cannot be sent; see the preceding lines") == 2
    assert bench.settlements == [Settlement.ACK]
    assert bench.states == ["SUCCESS", "FAILURE", "FAILURE"], "whoever waits for a link is told"


@pytest.mark.parametrize("dropped", [0, 1])
def test_redelivery_during_link_publish_sends_remaining_links(bench: SettlerBench, dropped: int) -> None:
    """The connection is lost while link number ``dropped`` is in flight, and the message is redelivered here."""
    again = RecordingSource()
    request: Request | None = None

    def lose(entry: Replacement | Addition) -> Fate | None:
        nonlocal request
        if len(bench.replacer.replacements) != dropped + 1:
            return None
        delivery = entry.delivery
        bench.source.closed = True
        request = bench.ledger.adopt("id-1", make_delivery(delivery.envelope, again, tag=2, redelivered=True))
        return Fate.DROPPED

    bench.replacer.before = lose
    bench.settle(Succeeded(4), callbacks=[signature("a"), signature("b")])
    assert [message.task for message in sent(bench)] == [["a", "a", "b"], ["a", "b", "b"]][dropped]
    assert request is not None
    assert bench.settlements == []
    assert again.settled == [(2, Settlement.ACK)]


def test_dropped_link_leaves_task_unacked_for_redelivery(bench: SettlerBench) -> None:
    bench.replacer.before = lambda entry: Fate.DROPPED
    request = bench.settle(Succeeded(4), callbacks=[signature("a"), signature("b")])
    assert len(bench.replacer.replacements) == 1
    assert bench.settlements == []
    bench.ledger.connection_lost(bench.clock.monotonic())
    assert not bench.ledger.was_finished(request.identity)


def test_task_context_exposes_links_and_workflow_ids() -> None:
    bench = SettlerBench()
    links = {"callbacks": [signature("a")], "errbacks": [signature("b")], "chain": [signature("c")]}
    context = bench.settle(Succeeded(1), **links, root_id="r", parent_id="p", group="g", group_index=2).task_context()
    assert (context.callbacks, context.errbacks, context.chain) == tuple(links.values())
    assert (context.root_id, context.parent_id, context.group, context.group_index) == ("r", "p", "g", 2)
