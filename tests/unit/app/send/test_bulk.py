"""Bulk sending: many tasks per publisher confirm."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import pytest

from greenworker import App, BulkError
from greenworker.app.context import TaskContext, running
from greenworker.app.send.bulk import CHUNK
from greenworker.broker.limits.store import ClaimResult, LimitStore, PermitClaim
from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError, LimitStoreError, PublishError
from greenworker.settings.model import SecuritySettings
from tests.support.app.recording import Project, RecordingPublisher


class FailingPublisher(RecordingPublisher):
    """Records batch sizes. Batch ``bad`` fails after two confirms, or with an unknown outcome unless ``known``."""

    def __init__(self, bad: int = -1, known: bool = True) -> None:
        super().__init__()
        self.rounds: list[int] = []
        self._bad, self._known = bad, known

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        messages = list(messages)
        self.rounds.append(len(messages))
        if len(self.rounds) - 1 != self._bad:
            super().publish(messages, timeout)
            return
        error = PublishError("not published: away")
        if self._known:
            super().publish(messages[:2], timeout)
            error.unpublished = messages[2:]
        raise error


def define(app: App) -> Any:
    @app.task(name="shop.add", priority=2)
    def add(x: int, y: int = 0) -> int:
        return x + y

    return add


def test_bulk_accepts_signatures_dicts_and_tuples(project: Project) -> None:
    add = define(project.app)
    calls = [
        add.s(1),
        dict(add.s(2).set(queue="q")),
        ("shop.add",),
        (add, (3,)),
        ["other.task", [4], {"y": 5}, {"countdown": 5, "link": add.s()}],
    ]
    results = project.app.bulk(calls)
    messages = project.publisher.messages
    assert [message.id for message in messages] == [result.id for result in results]
    assert [(message.task, message.args) for message in messages] == [
        ("shop.add", [1]),
        ("shop.add", [2]),
        ("shop.add", []),
        ("shop.add", [3]),
        ("other.task", [4]),
    ]
    assert [message.priority for message in messages] == [2, 2, 2, 2, 0]
    assert [outgoing.routing_key for outgoing in project.publisher.sent] == [
        "celery",
        "q",
        "celery",
        "celery",
        "celery",
    ]
    assert messages[4].eta is not None
    assert messages[4].callbacks is not None


def test_task_bulk_sends_one_message_per_argument_list(project: Project) -> None:
    results = define(project.app).bulk(([number] for number in range(3)), queue="q")
    assert [message.args for message in project.publisher.messages] == [[0], [1], [2]]
    assert {outgoing.routing_key for outgoing in project.publisher.sent} == {"q"}
    assert len({result.id for result in results}) == 3


OPTIONS: dict[str, dict[str, Any]] = {
    "none": {},
    "way": {"queue": "q", "priority": 7, "reply_to": "me"},
    "exchange": {"exchange": "x", "routing_key": "r"},
    "headers": {"headers": {"own": 1}},
    "times": {"countdown": 3_600, "expires": 7_200},
    "limits": {"time_limit": 9, "ignore_result": True, "shadow": "s"},
    "links": {"link": {"task": "next", "args": [], "kwargs": {}, "options": {}}, "chain": [{"task": "then"}]},
    "packed": {"serializer": "msgpack", "compression": "gzip"},
    "yaml": {"serializer": "yaml", "root_id": "root", "parent_id": "parent"},
}


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
@pytest.mark.parametrize("keys", [(), ("secret",)], ids=["unsigned", "signed"])
def test_bulk_messages_match_single_sends(options: dict[str, Any], keys: tuple[str, ...]) -> None:
    project = Project(security=SecuritySettings(keys=keys))
    define(project.app)
    calls = [((1,), None), ([2], {"y": "ä"}), ((), {"y": [3]}), (None, None)]
    results = project.app.bulk([("shop.add", args, kwargs, options) for args, kwargs in calls])
    sent = project.publisher.sent[:]
    for outgoing, result, (args, kwargs) in zip(sent, results, calls, strict=True):
        assert outgoing.envelope.headers["id"] == result.id
        single = project.app.send_task("shop.add", args, kwargs, **options, task_id=result.id)
        assert single.ignored == result.ignored
        assert dataclasses.astuple(project.publisher.sent[-1]) == dataclasses.astuple(outgoing)


def test_bulk_gives_each_call_its_own_name_options_and_lineage(project: Project) -> None:
    urgent = {"priority": 7}
    kinds = [("a", {})] * 3 + [("a", urgent)] * 3 + [("b", urgent)] * 3 + [("b", None), ("b", {})]
    with running(TaskContext(id="parent", root_id="root", task="shop.parent")):
        results = project.app.bulk((name, [number], None, options) for number, (name, options) in enumerate(kinds))
    messages = project.publisher.messages
    expected = [(name, [number], 7 if options else 0) for number, (name, options) in enumerate(kinds)]
    assert [(each.task, each.args, each.priority) for each in messages] == expected
    assert {(each.root_id, each.parent_id) for each in messages} == {("root", "parent")}
    assert [each.correlation_id for each in messages] == [each.id for each in results]
    assert len({each.id for each in results}) == len(kinds)


def test_bulk_keeps_explicit_task_ids(project: Project) -> None:
    define(project.app)
    results = project.app.bulk(("shop.add", (1,), None, {"task_id": f"id-{number}"}) for number in range(3))
    assert [result.id for result in results] == ["id-0", "id-1", "id-2"]
    assert [message.id for message in project.publisher.messages] == ["id-0", "id-1", "id-2"]


@pytest.mark.parametrize("wrong", [("shop.add", "12"), ("shop.add", (), [1]), ("shop.add", (object(),))])
def test_invalid_call_after_valid_ones_raises(project: Project, wrong: Any) -> None:
    define(project.app)
    with pytest.raises((TypeError, EncodeError), match=r"task shop\.add: (args|kwargs) must be|cannot be encoded"):
        project.app.bulk([("shop.add", (1,)), ("shop.add", (2,)), wrong])


def test_arguments_are_checked_as_for_a_single_call(project: Project) -> None:
    add = define(project.app)
    for send in (
        lambda: add.bulk([(1,), (1, 2, 3)]),
        lambda: project.app.bulk([(add, (1,), {"z": 2})]),
        lambda: project.app.bulk([add.s()]),
    ):
        with pytest.raises(TypeError, match=r"task shop\.add: .*argument"):
            send()
    with pytest.raises(TypeError, match="args must be"):
        add.bulk([1, 2])
    assert project.publisher.sent == []
    assert len(project.app.bulk([("shop.add", (1, 2, 3))])) == 1  # a name is not checked, as in send_task


def test_bulk_buffers_and_publishes_one_chunk_at_a_time(app: App) -> None:
    add, publisher = define(app), FailingPublisher()
    app.use_publisher(publisher)
    taken = 0

    def calls() -> Iterator[Any]:
        nonlocal taken
        for number in range(2 * CHUNK + 1):
            assert taken - len(publisher.sent) < CHUNK, "more than a chunk is held"
            taken += 1
            yield add.s(number)

    assert len(app.bulk(calls())) == 2 * CHUNK + 1
    assert publisher.rounds == [CHUNK, CHUNK, 1]
    assert app.bulk([]) == []


@pytest.mark.parametrize("known", [True, False])
def test_bulk_error_lists_sent_and_unsent_calls(app: App, known: bool) -> None:
    add, publisher = define(app), FailingPublisher(bad=1, known=known)
    app.use_publisher(publisher)
    endless = (add.s(number) for number in itertools.count())
    with pytest.raises(BulkError, match=r"failed to send shop\.add\[.*\] and 99\d more: not published") as caught:
        app.bulk(endless)
    error = caught.value
    first = 2 if known else 0
    assert len(error.sent) == CHUNK + first
    assert [each.args for each in error.unsent] == [(number,) for number in range(CHUNK + first, 2 * CHUNK)]
    assert isinstance(error, PublishError)
    before = [message.id for message in publisher.messages]
    again = app.bulk(error.unsent)
    assert [result.id for result in again] == [each.options["task_id"] for each in error.unsent]
    assert not {result.id for result in again} & set(before)


class Locks:
    """An in-memory limit store with just what unique tasks need."""

    def __init__(self) -> None:
        self.holders: dict[str, str] = {}  # keyed by lock name

    def acquire(self, claims: Sequence[PermitClaim]) -> list[ClaimResult]:
        return [ClaimResult(self.holders.setdefault(claim.name, claim.holder), "") for claim in claims]

    def release(self, claims: Sequence[tuple[PermitClaim, str]]) -> list[bool]:
        return [self.holders.pop(claim.name) == claim.holder for claim, _ in claims]


@pytest.mark.parametrize("known", [True, False])
def test_duplicates_of_unpublished_unique_task_count_as_unsent(app: App, known: bool) -> None:
    """Only the first of equal tasks is published. The others share its result, so they depend on that publish."""
    publisher, locks = FailingPublisher(bad=1, known=known), Locks()
    app.use_publisher(publisher)
    app.use_limits(cast(LimitStore, locks))
    mail = app.task(name="shop.mail", unique="by args for 1h")(lambda to: None)
    waiting = app.send_task("shop.mail", ["first"])
    with pytest.raises(BulkError) as caught:
        app.bulk([mail.s(to) for to in ("first", "a", "b", "c", "c")])
    sent, unsent = caught.value.sent, caught.value.unsent
    assert sent[0].id == waiting.id
    assert len(sent) == (3 if known else 1)
    assert [each.args for each in unsent] == ([("c",), ("c",)] if known else [("a",), ("b",), ("c",), ("c",)])
    again = app.bulk(unsent)
    assert again[-1].id == again[-2].id == publisher.messages[-1].id


def test_unique_lock_is_released_if_acquire_reply_is_lost(app: App) -> None:
    """Otherwise the next call would find the lock held by a task that was never sent."""

    class Forgetful(Locks):
        def acquire(self, claims: Sequence[PermitClaim]) -> list[ClaimResult]:
            super().acquire(claims)
            raise LimitStoreError("the connection broke")

    locks = Forgetful()
    app.use_limits(cast(LimitStore, locks))
    mail = app.task(name="shop.mail", unique="by args for 1h")(lambda to: None)
    with pytest.raises(LimitStoreError):
        mail.delay("first")
    assert locks.holders == {}


def test_bulk_error_lists_the_calls_if_the_store_of_locks_fails(app: App) -> None:
    class FailsLater(Locks):
        def acquire(self, claims: Sequence[PermitClaim]) -> list[ClaimResult]:
            is_first = not self.holders
            results = super().acquire(claims)
            if not is_first:
                raise LimitStoreError("the connection broke")
            return results

    app.use_limits(cast(LimitStore, FailsLater()))
    mail = app.task(name="shop.mail", unique="by args for 1h")(lambda to: None)
    with pytest.raises(BulkError, match="the connection broke") as caught:
        mail.bulk((number,) for number in range(CHUNK + 2))
    assert len(caught.value.sent) == CHUNK
    assert [each.args for each in caught.value.unsent] == [(CHUNK,), (CHUNK + 1,)]


def test_calls_with_equal_options_keep_their_own_values(project: Project) -> None:
    flags = [1, True, 1.0]
    project.app.bulk(("shop.add", [], {}, {"headers": {"flag": flag}}) for flag in flags)
    assert repr([each.headers["flag"] for each in project.publisher.messages]) == repr(flags)


def test_a_generator_may_reuse_its_lists_and_dicts(project: Project) -> None:
    def calls() -> Iterator[Any]:
        row, kwargs, options = {"ids": []}, {}, {}
        for number in range(3):
            row["ids"][:] = [number]
            kwargs["y"] = options["priority"] = number
            yield "shop.add", [row], kwargs, options

    project.app.bulk(calls())
    sent = [(each.args, each.kwargs, each.priority) for each in project.publisher.messages]
    assert sent == [([{"ids": [number]}], {"y": number}, number) for number in range(3)]


@pytest.mark.parametrize("call", [3, (), (1, 2, 3, 4, 5), (None, [1]), "shop.add"])
def test_malformed_call_raises_type_error(app: App, call: Any) -> None:
    with pytest.raises(TypeError, match="bulk: expected"):
        app.bulk([call])


def test_publish_error_from_router_is_not_wrapped_in_bulk_error(app: App) -> None:
    """The router's error is unrelated to the bulk's messages, so it must not list them as sent or unsent."""

    def route(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]) -> None:
        if args == (1,):
            raise PublishError("the router's own message")

    with App("shop", settings=app.settings, router=route, set_as_current=False) as routed:
        routed.use_publisher(RecordingPublisher())
        with pytest.raises(PublishError, match="the router's own message") as caught:
            routed.bulk([("shop.add", (number,)) for number in range(3)])
    assert not isinstance(caught.value, BulkError)


def test_a_router_may_send_tasks_itself(app: App) -> None:
    """The router is never called during a publish: with a single connection, that would deadlock."""
    publishing = False

    class LazyPublisher(RecordingPublisher):
        """Publishes each message as soon as the iterable yields it."""

        def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
            nonlocal publishing
            assert not publishing
            publishing = True
            for message in messages:
                super().publish([message])
            publishing = False

    def route(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]) -> None:
        if name != "shop.audit":
            routed.send_task("shop.audit", args)

    with App("shop", settings=app.settings, router=route, set_as_current=False) as routed:
        publisher = LazyPublisher()
        routed.use_publisher(publisher)
        routed.bulk([("shop.add", (number,)) for number in range(2)])
    assert [message.task for message in publisher.messages] == ["shop.audit", "shop.audit", "shop.add", "shop.add"]
