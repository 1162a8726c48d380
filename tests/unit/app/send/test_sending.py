"""The messages that ``delay``, ``apply_async`` and ``send_task`` publish, compared with a real Celery client's."""

from __future__ import annotations

import dataclasses
import re
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import celery
import pytest

from greenworker import App
from greenworker.app.context import CURRENT, TaskContext, running
from greenworker.app.send import messages
from greenworker.app.send.messages import new_id
from greenworker.errors import EncodeError
from greenworker.protocol.debounce import CALLED_BY
from greenworker.protocol.message import Envelope, Limits, TaskMessage, decode_task
from greenworker.settings.model import Origin, Settings, TaskSettings
from greenworker.settings.named import QueueSettings
from greenworker.settings.worker import WorkerSettings
from tests.support.app.recording import NOW, Project, RecordingPublisher


@pytest.fixture
def client() -> Iterator[celery.Celery]:
    client = celery.Celery("shop", broker="memory://", set_as_current=False)
    client.conf.task_default_queue = f"queue-{uuid.uuid4()}"
    yield client
    client.close()


def taken(client: celery.Celery) -> tuple[TaskMessage, dict[str, Any]]:
    """Return the client's latest message as a worker decodes it, and its raw headers."""
    with client.connection_for_read() as connection, connection.channel() as channel:
        message = client.amqp.queues[client.conf.task_default_queue](channel).get(no_ack=True)
        envelope = Envelope(
            message.body, message.content_type, message.content_encoding, dict(message.headers), message.properties
        )
        return decode_task(envelope, ["json"]), dict(message.headers)


def add(x: int, y: int = 0) -> int:
    return x + y


CALLS: list[dict[str, Any]] = [
    {"args": (2, 2)},
    {"args": [2], "kwargs": {"y": 3}},
    {"args": (2,), "retries": 2, "priority": 4},
    {"args": (2,), "time_limit": 30, "soft_time_limit": 20},
    {"args": (2,), "headers": {"tenant": "north"}},
    {"args": (2,), "ignore_result": True},
    {"args": (2,), "root_id": "r", "parent_id": "p"},
    {"args": (2,), "group_id": "g", "group_index": 4, "shadow": "shop.other"},
    {"args": (2,), "eta": datetime(2031, 1, 1, tzinfo=UTC), "expires": datetime(2031, 1, 2, tzinfo=UTC)},
]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("options", [{}, {"time_limit": 8, "soft_time_limit": 7, "priority": 3, "ignore_result": True}])
def test_messages_match_celery(
    app: App, publisher: RecordingPublisher, client: celery.Celery, call: dict[str, Any], options: dict[str, Any]
) -> None:
    task_id = str(uuid.uuid4())
    client.task(add, name="shop.add", lazy=False, shared=False, **options).apply_async(task_id=task_id, **call)
    app.task(add, name="shop.add", **options).apply_async(task_id=task_id, **call)
    theirs, their_headers = taken(client)
    ours = publisher.last
    changing = {"reply_to": "", "origin": ""}
    assert dataclasses.replace(ours, **changing) == dataclasses.replace(theirs, **changing)
    assert ours.reply_to and ours.origin == theirs.origin
    left_out = set(their_headers) - set(publisher.sent[-1].envelope.headers)
    assert set(publisher.sent[-1].envelope.headers) < set(their_headers)
    assert not any(their_headers[name] for name in left_out), "they say nothing"


def test_message_template_reflects_changes_between_calls(project: Project) -> None:
    """Messages are built from a cached template as long as the options stay the same."""
    app, publisher = project.app, project.publisher
    task = app.task(add, name="shop.add")
    task.delay(1)
    task.delay(2)
    first, second = publisher.messages
    assert second == dataclasses.replace(
        first, id=second.id, root_id=second.id, correlation_id=second.id, args=[2], argsrepr="(2,)"
    )
    for _ in range(2):
        task.apply_async(("secret",), argsrepr="(<hidden>,)")
        assert publisher.last.argsrepr == "(<hidden>,)"
    task.priority, task.time_limit = 5, 7
    task.delay(3)
    assert (publisher.last.priority, publisher.last.time_limit) == (5, 7)
    task.apply_async((4,), headers={"flag": 1})
    task.apply_async((5,), headers={"flag": True})
    assert publisher.last.headers["flag"] is True
    context = TaskContext(id="parent", root_id="root", task="shop.parent")
    with running(context):
        task.delay(6)
    assert (publisher.last.root_id, publisher.last.parent_id) == ("root", "parent")
    task.delay(7)
    assert (publisher.last.root_id, publisher.last.parent_id) == (publisher.last.id, None)
    publisher.sent[-1].envelope.headers["timelimit"][0] = 1  # as a receiver of before_task_publish may
    task.delay(7)
    assert publisher.last.time_limit == 7
    task.apply_async((7,), priority=1)
    with pytest.raises(ValueError, match="priority: expected an integer"):
        task.apply_async((7,), priority=True)
    with app.lent(Settings(task=TaskSettings(default_queue="other", serializer="yaml"))):
        app.use_publisher(publisher)
        task.delay(8)
    assert (publisher.sent[-1].routing_key, publisher.last.content_type) == ("other", "application/x-yaml")


def test_each_task_that_sends_a_debounced_call_is_named_as_its_caller(project: Project) -> None:
    task = project.app.task(add, name="shop.add", debounce="5s")
    project.app.debounced = frozenset({task.name})  # as in a worker
    for parent in ("first", "second"):
        with running(TaskContext(id=parent, task="shop.parent")):
            task.delay(1)
    task.delay(1)
    assert [each.headers.get(CALLED_BY) for each in project.publisher.messages] == ["first", "second", None]


def test_template_cache_is_bounded(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "MAX_TEMPLATES", 3)
    for number in range(10):
        app.send_task(f"made.up{number}")
    assert len(app._templates._templates) == 3


def test_delay_sets_task_name_arguments_and_ids(app: App, publisher: RecordingPublisher) -> None:
    result = app.task(add, name="shop.add").delay(1, y=2)
    message = publisher.last
    assert (message.task, message.args, message.kwargs) == ("shop.add", [1], {"y": 2})
    assert result.id == message.id == message.root_id == message.correlation_id
    assert message.parent_id is None


def test_an_id_is_a_random_uuid() -> None:
    ids = [new_id() for _ in range(1_000)]
    uuids = {uuid.UUID(each) for each in ids}
    assert len(uuids) == 1_000 and {str(each) for each in uuids} == set(ids)
    assert {(each.version, each.variant) for each in uuids} == {(4, uuid.RFC_4122)}


def test_uuid_object_is_accepted_as_task_id(app: App, publisher: RecordingPublisher) -> None:
    given = uuid.uuid4()
    result = app.send_task("shop.add", task_id=given, root_id=given)
    sent = publisher.last
    assert (result.id, sent.id, sent.root_id, sent.correlation_id) == (str(given),) * 4
    assert app.AsyncResult(given) == result


def test_calls_get_unique_ids_and_same_reply_to(app: App, publisher: RecordingPublisher) -> None:
    task = app.task(add, name="shop.add")
    task.delay(1)
    task.delay(1)
    first, second = publisher.messages
    assert first.id != second.id and first.reply_to == second.reply_to


@pytest.mark.parametrize(
    ("options", "eta", "expires"),
    [
        ({"countdown": 10}, NOW + timedelta(seconds=10), None),
        ({"countdown": 0}, None, None),
        ({"expires": 0.5}, None, NOW + timedelta(seconds=0.5)),
        ({"eta": datetime(2031, 1, 1)}, datetime(2031, 1, 1, tzinfo=UTC), None),
        ({"eta": datetime(2031, 1, 1, 2, tzinfo=timezone(timedelta(hours=2)))}, datetime(2031, 1, 1, tzinfo=UTC), None),
        ({"eta": "2031-01-01T00:00:00+00:00"}, datetime(2031, 1, 1, tzinfo=UTC), None),
    ],
)
def test_countdown_eta_and_expires_are_converted_to_utc(
    app: App, publisher: RecordingPublisher, options: Any, eta: Any, expires: Any
) -> None:
    app.send_task("shop.add", (1,), **options)
    assert (publisher.last.eta, publisher.last.expires) == (eta, expires)


@pytest.mark.parametrize(("zone", "warnings"), [("Europe/Berlin", 1), ("UTC", 0)])
def test_naive_eta_warns_unless_local_zone_is_utc(
    app: App, recwarn: pytest.WarningsRecorder, monkeypatch: pytest.MonkeyPatch, zone: str, warnings: int
) -> None:
    monkeypatch.setenv("TZ", zone)
    time.tzset()
    try:
        app.send_task("shop.add", eta=datetime(2031, 1, 1, 12))
        app.send_task("shop.add", eta=datetime(2031, 1, 1, 12, tzinfo=UTC))
    finally:
        monkeypatch.undo()
        time.tzset()
    assert len(recwarn) == warnings
    for warning in recwarn:
        assert "is treated as UTC, which is 2031-01-01 13:00:00 here" in str(warning.message)
        assert warning.filename == __file__


def test_long_countdown_is_parked_on_broker(app: App, publisher: RecordingPublisher) -> None:
    app.send_task("shop.add", countdown=1e6)
    assert publisher.sent[-1].delay == 1e6
    app.send_task("shop.add", countdown=5)
    assert publisher.sent[-1].delay == 0
    app.send_task("shop.add", countdown=1e6, exchange="news", routing_key="x")
    assert publisher.sent[-1].delay == 0, "only a queue's name says where a parked message goes"


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        ({"args": "ab"}, TypeError, "args must be a list or tuple, got str"),
        ({"args": {"x": 1}}, TypeError, "args must be a list or tuple, got dict"),
        ({"kwargs": [1]}, TypeError, "kwargs must be a mapping, got list"),
        ({"countdonw": 1}, TypeError, "did you mean 'countdown'?"),
        ({"eta": "tomorrow"}, ValueError, "expected an ISO 8601 date and time, got 'tomorrow'"),
        ({"countdown": 1e300}, ValueError, "out of range"),
        ({"countdown": "10"}, ValueError, "task shop.add, countdown: expected a number of seconds, got '10'"),
        (
            {"expires": timedelta(1)},
            ValueError,
            "task shop.add: expected a date or seconds from now, got datetime.timed",
        ),
        ({"time_limit": 1, "soft_time_limit": 2}, ValueError, "at most time_limit"),
        (
            {"time_limit": "1m"},
            ValueError,
            "task shop.add, time_limit: expected seconds from 0 to 1000000000, got '1m'",
        ),
        ({"task_id": "x" * 256}, ValueError, "task shop.add, task_id: expected at most 255 bytes, got 'xxx"),
        ({"task_id": "import\n7"}, ValueError, "task_id: expected text without control characters"),
        ({"task_id": ["7"]}, ValueError, "task_id: expected text, got ['7']"),
        (
            {"eta": 1.8e9},
            ValueError,
            "looks like a Unix timestamp: pass a datetime instead, datetime.fromtimestamp(1800000000.0",
        ),
        ({"expires": 1_800_000_000}, ValueError, "looks like a Unix time"),
        ({"eta": datetime.max.replace(tzinfo=timezone(timedelta(hours=-5)))}, ValueError, "within range in UTC"),
        ({"retries": -1}, ValueError, "retries: expected an integer from 0 to"),
        ({"ignore_result": 1}, ValueError, "ignore_result: expected true or false, got 1"),
        ({"shadow": 5}, ValueError, "shadow: expected text, got 5"),
        ({"time_limit": True}, ValueError, "time_limit: expected seconds from 0 to 1000000000, got True"),
        ({"priority": 256}, ValueError, "task shop.add, priority: expected an integer from 0 to 255, got 256"),
        ({"priority": -1}, ValueError, "from 0 to 255, got -1"),
        ({"priority": "5"}, ValueError, "from 0 to 255, got '5'"),
        ({"priority": True}, ValueError, "from 0 to 255, got True"),
        ({"args": [object()]}, EncodeError, "json"),
        ({"serializer": "bogus"}, EncodeError, "bogus"),
    ],
)
def test_invalid_call_raises_and_publishes_nothing(
    app: App, publisher: RecordingPublisher, call: dict[str, Any], error: type[Exception], words: str
) -> None:
    with pytest.raises(error) as caught:
        app.send_task("shop.add", **call)
    assert words in str(caught.value)
    assert publisher.sent == []


def nested(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels - 1):
        value = [value]
    return value


def test_message_over_worker_limits_is_rejected_by_sender() -> None:
    """The sender applies the worker's limits; otherwise it would wait forever for the result."""
    worker = WorkerSettings(max_body_bytes=2_000, max_headers=30, max_depth=20)
    project = Project(worker=worker)
    app, publisher = project.app, project.publisher
    limits = Limits.of(worker)
    fits: list[dict[str, Any]] = [
        {"args": [nested(18)]},
        {"args": [[[]] * 100]},
        {"args": ["x" * 1_900]},
        {"args": ["]" * 500]},
        {"headers": {f"x-{number}": number for number in range(15)}},
    ]
    too_much: list[tuple[str, dict[str, Any]]] = [
        ("at most 20 levels of nesting ([worker] max_depth)", {"args": [nested(19)]}),
        ("max_depth", {"kwargs": {"rows": nested(30)}, "compression": "zlib"}),
        ("max_depth", {"args": [nested(30)], "serializer": "msgpack"}),
        ("at most 2000 bytes ([worker] max_body_bytes)", {"args": ["x" * 2_001]}),
        ("max_body_bytes", {"args": [["x" * 1_000] * 2]}),
        ("max_body_bytes", {"args": [["x" * 1_000] * 2], "compression": "zlib"}),
        ("at most 30, got", {"headers": {f"x-{number}": number for number in range(30)}}),
    ]
    for _ in range(2):  # the second pass uses a message template
        for call in fits:
            app.send_task("shop.add", **call)
            decode_task(publisher.sent.pop().envelope, ["json"], limits)
        for words, call in too_much:
            with pytest.raises(EncodeError, match=rf"task shop.add was not sent, .*{re.escape(words)}"):
                app.send_task("shop.add", **call)
    assert publisher.sent == []


@pytest.mark.parametrize(
    "function",
    [
        lambda: None,
        lambda x, /, y=1: None,
        lambda x, y, z=1: None,
        lambda x, *more: None,
        lambda x=1, *, y=2: None,
        lambda x, *, y: None,
        lambda **named: None,
    ],
)
def test_argument_check_matches_python_call_rules(project: Project, function: Callable[..., None]) -> None:
    task = project.app.task(function, name="shop.any")
    for count in range(5):
        for named in ({}, {"y": 1}):
            try:
                function(*range(count), **named)
            except TypeError:
                with pytest.raises(TypeError, match=r"task shop\.any: "):
                    task.apply_async(tuple(range(count)), named)
            else:
                task.apply_async(tuple(range(count)), named)


def test_arguments_are_checked_against_the_function_as_celery_does(app: App, client: celery.Celery) -> None:
    ours = app.task(add, name="shop.add")
    theirs = client.task(add, name="shop.add", lazy=False, shared=False)
    for task in (ours, theirs):
        with pytest.raises(TypeError):
            task.delay()
        with pytest.raises(TypeError):
            task.delay(1, z=3)
    unchecked = app.task(add, name="shop.unchecked", typing=False)
    assert unchecked.delay().id


def test_children_of_a_running_task_carry_its_root_and_parent(app: App, publisher: RecordingPublisher) -> None:
    task = app.task(add, name="shop.add")
    CURRENT.set(TaskContext(id="parent", task="other", root_id="root"))
    try:
        task.delay(1)
        assert (publisher.last.root_id, publisher.last.parent_id) == ("root", "parent")
    finally:
        CURRENT.set(None)
    task.delay(1)
    assert publisher.last.root_id == publisher.last.id


def test_task_sent_from_direct_call_has_running_task_as_parent(app: App, publisher: RecordingPublisher) -> None:
    task = app.task(add, name="shop.add")

    @app.task(name="shop.outer")
    def outer() -> None:
        task.delay(1)

    CURRENT.set(TaskContext(id="parent", task="other"))
    try:
        outer()
    finally:
        CURRENT.set(None)
    assert (publisher.last.root_id, publisher.last.parent_id) == ("parent", "parent")


def test_send_task_uses_task_options_unless_call_overrides_them(app: App, publisher: RecordingPublisher) -> None:
    app.task(add, name="shop.add", queue="sums", time_limit=9, compression="gzip", serializer="yaml")
    app.send_task("shop.add", (1,))
    outgoing, message = publisher.sent[-1], publisher.last
    assert (outgoing.routing_key, message.time_limit, message.content_type) == ("sums", 9, "application/x-yaml")
    assert outgoing.envelope.headers["compression"] == "application/x-gzip"
    app.send_task("shop.add", (1,), queue="other", time_limit=None, serializer="json")
    outgoing, message = publisher.sent[-1], publisher.last
    assert (outgoing.routing_key, message.time_limit, message.content_type) == ("other", None, "application/json")


def test_get_returns_none_immediately_for_ignored_result(app: App) -> None:
    """As in Celery, because the result will never arrive. A result looked up by id alone is still waited for."""
    quiet = app.task(name="shop.quiet", ignore_result=True)(add)
    assert quiet.delay(1).get() is None
    assert app.send_task("shop.elsewhere", ignore_result=True).get() is None
    assert [result.get() for result in quiet.bulk([(1,), (2,)])] == [None, None]
    assert not quiet.apply_async((1,), ignore_result=False).ignored


def test_queue_options_resolve_to_exchange_and_routing_key() -> None:
    queues = {
        "mail": QueueSettings(exchange="letters", exchange_type="topic", routing_key="letters.out", max_priority=9),
        "big": QueueSettings(type="quorum"),
    }
    project = Project(queues=queues, task=TaskSettings(default_queue="big"))
    app, sent = project.app, project.publisher.sent

    def way(**options: Any) -> tuple[str, str, str | None]:
        app.send_task("t", **options)
        spec = sent[-1].queue
        return sent[-1].exchange, sent[-1].routing_key, spec.name if spec else None

    assert way() == ("", "big", "big")
    assert way(queue="mail") == ("letters", "letters.out", "mail")
    assert way(queue="new") == ("", "new", "new")
    assert way(routing_key="new") == ("", "new", "new")
    assert way(exchange="news", routing_key="sport") == ("news", "sport", None)
    assert app.queue_spec("big").type == "quorum"
    assert app.queue_spec("mail").max_priority == 9


def test_settings_of_the_app_are_loaded_at_first_use(monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> None:
    file = tmp_path / "shop.ini"
    app = App("shop", config=file, broker="amqp://nowhere//")
    file.write_text("[task]\ndefault_queue = sums\n")
    assert app.settings.task.default_queue == "sums"
    file.write_text("[task]\ndefault_queue = late\n")
    assert app.settings.task.default_queue == "sums"


@pytest.mark.parametrize("file", ["shop.ini", None])
def test_worker_without_config_file_warns_that_app_config_is_ignored(
    caplog: pytest.LogCaptureFixture, file: str | None
) -> None:
    """Producers do read that file, and may send to a different broker."""
    App("shop", config=file, set_as_current=False).use_settings(Settings())
    assert ("App(config='shop.ini') is ignored here" in caplog.text) is (file is not None)
    caplog.clear()
    given = Settings(origins={("worker", "app"): Origin("file", "other.ini:2")})
    App("shop", config=file, set_as_current=False).use_settings(given)
    assert ["shop.ini" in text and "other.ini" in text for text in caplog.messages] == ([True] if file else [])


def test_close_leaves_injected_publisher_open(project: Project) -> None:
    project.app.close()
    assert project.publisher.closed == 0
    assert project.app.use_settings(Settings()) is project.app.settings
