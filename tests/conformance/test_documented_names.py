"""Every documented name for task authors exists, and accepts its documented arguments.

The names are listed here as data, so that changing a page together with the code cannot hide a removal. Names in a
running worker, its commands and its settings are in ``test_documented_worker.py``. Behaviour is tested elsewhere.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import greenworker
from greenworker import App, AsyncResult, crontab, errors, shared_task, signals, signature
from greenworker.app import current_context, process
from greenworker.testing.enqueued import Enqueued

# Module -> what the pages import from it.
IMPORTS = {
    "greenworker": """App AsyncResult BulkError Ignore MaxRetriesExceededError Reject Retry Signature
        SoftTimeLimitExceeded Task __version__ crontab shared_task signature ChordError GroupResult chain chord chunks
        group""",
    "greenworker.app": "App AsyncResult EagerResult Signature Task current_context shared_task",
    "greenworker.bootsteps": "ConsumerStep StartStopStep Step",
    "greenworker.consumer.actor": "Actor",
    "greenworker.consumer.backlog": "Backlog",
    "greenworker.consumer.strategy": "DefaultStrategy TaskServices",  # what @app.task(Strategy=...) derives from
    "greenworker.control.node": "Node",
    "greenworker.errors": """AppError BrokerError BulkError GreenworkerError Ignore MalformedMessage
        MaxRetriesExceededError NotRegistered PublishError Reject ResultsError ResultTimeoutError Retry SettingsError
        SoftTimeLimitExceeded TaskLostError TaskRevokedError TimeLimitExceeded WorkerLostError""",
    "greenworker.execution.request": "Request",  # what @app.task(Request=...) derives from
    "greenworker.protocol.signing": "sign_before_publish",
    "greenworker.signals": """after_task_publish before_task_publish heartbeat_sent node_join node_leave node_lost
        task_failure task_postrun task_prerun task_received task_rejected task_retry task_revoked task_success
        task_unknown worker_init worker_ready worker_shutdown worker_shutting_down breaker_gave_up""",
}

# Attributes of ``self.request`` and of ``greenworker.app.current_context()``.
REQUEST = """args callbacks called_directly chain chord correlation_id delivery_info errbacks eta expires get group
    group_index headers hostname id ignore_result is_eager kwargs origin parent_id reply_to retries root_id shadow
    soft_time_limit time_limit timelimit"""

MEMBERS = {
    "app": """AsyncResult Task autodiscover autodiscover_tasks bulk close control control_command events inspect_command
        limits name publisher register_task results schedule add_periodic_task send_task set_current settings signature
        task tasks""",
    "task": """AsyncResult MaxRetriesExceededError Request Strategy acks_late after_return app apply apply_async
        autoretry_for before_start bulk compression default_retry_delay delay dont_autoretry_for expires ignore_result
        max_retries max_running name on_failure on_retry on_success priority queue rate_limit rate_scope request retry
        retry_backoff retry_backoff_max retry_jitter retry_kwargs run running_scope s send_event send_events serializer
        si signature soft_time_limit throws time_limit track_started typing unique update_state""",
    "result": """app children date_done failed forget get id info maybe_throw ready result revoke state status
        successful task_id traceback wait""",
    "signature": """app apply apply_async args clone delay freeze immutable kwargs link link_error name on_error options
        partial set set_immutable subtask_type task type""",
}

# Signal -> the arguments of its receivers, besides ``signal`` and ``sender``.
SIGNALS = {
    "before_task_publish": "body exchange routing_key headers properties declare retry_policy",
    "after_task_publish": "body exchange routing_key headers",
    "task_received": "request",
    "task_unknown": "message exc name id",
    "task_rejected": "message exc",
    "task_prerun": "task_id task args kwargs",
    "task_postrun": "task_id task args kwargs retval state",
    "task_success": "result runtime",
    "task_failure": "task_id exception args kwargs traceback einfo",
    "task_retry": "request reason einfo",
    "task_revoked": "request terminated signum expired",
    "worker_init": "",
    "worker_ready": "",
    "heartbeat_sent": "",
    "worker_shutting_down": "sig how exitcode",
    "worker_shutdown": "",
    "node_join": "pid",
    "node_leave": "pid",
    "node_lost": "pid",
    "breaker_gave_up": "key error failing_since",
}

LATER = datetime.now(UTC) + timedelta(days=1)

TASK_OPTIONS: dict[str, Any] = {
    "name": "names.other",
    "bind": True,
    "base": greenworker.Task,
    "queue": "mail",
    "priority": 5,
    "expires": 60,
    "serializer": "json",
    "compression": "gzip",
    "time_limit": 60,
    "soft_time_limit": 30,
    "rate_limit": "10/s",
    "rate_scope": "worker",
    "max_running": "2 per header tenant",
    "running_scope": "worker",
    "fair": "no",
    "unique": "by args for 1h",
    "acks_late": False,
    "ignore_result": True,
    "track_started": True,
    "send_events": False,
    "max_retries": 5,
    "default_retry_delay": 1,
    "autoretry_for": (OSError,),
    "dont_autoretry_for": (FileNotFoundError,),
    "retry_kwargs": {"countdown": 1},
    "retry_backoff": True,
    "retry_backoff_max": 60,
    "retry_jitter": False,
    "throws": (KeyError,),
    "typing": False,
    "Request": "shop.requests:Own",
    "Strategy": "shop.requests:own",
}

# Options of ``apply_async`` and ``send_task``.
CALL_OPTIONS: dict[str, Any] = {
    "countdown": 0.1,
    "eta": LATER,
    "expires": 60,
    "queue": "mail",
    "exchange": "shop",
    "routing_key": "mail",
    "priority": 5,
    "time_limit": 60,
    "soft_time_limit": 30,
    "ignore_result": True,
    "serializer": "json",
    "compression": "gzip",
    "link": signature("names.add", (4,)),
    "link_error": [signature("names.add", (5,))],
    "headers": {"tenant": "acme"},
    "shadow": "another name",
    "task_id": "1",
    "root_id": "2",
    "parent_id": "3",
    "reply_to": "4",
    "retries": 1,
    "chain": [],
    "chord": None,
    "group_id": "5",
    "group_index": 0,
}


def words(table: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return each name in a table, with its owner."""
    return [(owner, name) for owner, names in table.items() for name in names.split()]


@pytest.fixture
def greenworker_app() -> Iterator[App]:
    """The App that the fixtures of greenworker.testing use."""
    with App("names", set_as_current=False) as app:

        @app.task(name="names.add")
        def add(x: int, y: int = 0) -> int:
            return x + y

        yield app


@pytest.mark.parametrize(("module", "name"), words(IMPORTS), ids=":".join)
def test_documented_name_is_importable(module: str, name: str) -> None:
    assert getattr(importlib.import_module(module), name) is not None


@pytest.mark.parametrize(("owner", "name"), words(MEMBERS), ids=".".join)
def test_documented_member_exists(greenworker_app: App, owner: str, name: str) -> None:
    add = greenworker_app.tasks["names.add"]
    owners = {"app": greenworker_app, "task": add, "result": AsyncResult("1", greenworker_app), "signature": add.s(1)}
    inspect.getattr_static(owners[owner], name)  # without opening a broker or a store


@pytest.mark.parametrize(("name", "arguments"), SIGNALS.items(), ids=SIGNALS)
def test_signals_and_their_arguments(name: str, arguments: str) -> None:
    signal = getattr(signals, name)
    assert signal.arguments == tuple(arguments.split())
    seen = []

    @signal.connect(sender="here", weak=False)
    def told(sender: Any, **given: Any) -> None:
        seen.append((sender, given))

    values = dict.fromkeys(arguments.split(), 1)
    signal.send("here", **values)
    signal.send("elsewhere", **values)
    assert signal.disconnect(told, sender="here")
    assert seen == [("here", {"signal": signal, **values})]


@pytest.mark.parametrize("option", TASK_OPTIONS)
def test_task_options(greenworker_app: App, option: str) -> None:
    """In the decorator and, except for the two that a class cannot have, in a class body."""
    value = TASK_OPTIONS[option]
    task = greenworker_app.task(**{option: value})(print)
    assert isinstance(task, greenworker.Task)
    if option not in {"base", "bind"}:
        own = type("Own", (greenworker_app.Task,), {"name": "names.own", "run": print, option: value})
        assert getattr(greenworker_app.register_task(own()), option) == getattr(task, option)


@pytest.mark.parametrize("option", CALL_OPTIONS)
def test_call_options(greenworker_app: App, assert_enqueued: Enqueued, option: str) -> None:
    given = {option: CALL_OPTIONS[option]}
    greenworker_app.tasks["names.add"].apply_async((1, 2), **given)
    greenworker_app.send_task("names.add", (1, 2), **given)
    greenworker_app.tasks["names.add"].s(1, 2).set(**given).delay()
    assert_enqueued("names.add", args=[1, 2], kwargs={}, count=3)


def test_documented_call_forms(greenworker_app: App, assert_enqueued: Enqueued) -> None:
    app, add = greenworker_app, greenworker_app.tasks["names.add"]
    link = add.s(4).set(priority=5, countdown=0)
    add.delay(1, 2)
    add.apply_async((1, 2), link=link, link_error=[add.si(1, 2)])
    add.signature((1, 2), countdown=1).apply_async()
    app.signature(add.s(1, 2)).delay()
    signature("names.add", (1,), app=app).clone((2,)).delay()
    assert_enqueued(add, args=[1, 2], count=4)
    assert len(add.bulk([(number, 1) for number in range(10)])) == 10
    app.bulk([add.s(1, 2), ("shop.fetch", ["http://shop.example"]), (add, (1,), {"y": 2}, {"priority": 9})])
    assert_enqueued("shop.fetch", count=1)
    assert assert_enqueued.messages[-1].priority == 9
    assert_enqueued.clear()
    assert_enqueued(add, count=0)


def test_schedules(greenworker_app: App) -> None:
    add = greenworker_app.tasks["names.add"]
    greenworker_app.schedule("weekly", add.s(1), crontab(minute=30, hour=7, day_of_week="monday"))
    greenworker_app.schedule("monthly", add.s(1), crontab(minute=0, hour=4, day_of_month="1-7", month_of_year="*"))
    greenworker_app.schedule("often", add.s(2).set(expires=60), "every 1m")
    greenworker_app.schedule("nightly", add.s(2), "0 3 * * *")
    greenworker_app.add_periodic_task(30.0, add.s(3), name="half a minute")


def test_app_arguments(tmp_path: Path) -> None:
    (tmp_path / "shop.ini").write_text("[task]\ntime_limit = 1m\n")
    broker, results = f"sqlite:///{tmp_path}/broker.db", f"sqlite:///{tmp_path}/results.db"
    given: dict[str, Any] = {"config": tmp_path / "shop.ini", "broker": broker, "include": ["json"]}
    for name in ("results", "backend"):
        app = App("shop", router=lambda *call: None, task_cls=greenworker.Task, set_as_current=False, **given)
        assert (app.name, app.settings.task.time_limit, app.settings.broker.url) == ("shop", 60.0, (broker,))
        with App("shop", set_as_current=False, **given, **{name: results}) as other:
            assert other.settings.results.url == results
    app.autodiscover(["json", "email"])
    app.autodiscover_tasks(["json"], "decoder")
    app.import_tasks()


def test_shared_tasks(greenworker_app: App, assert_enqueued: Enqueued, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process._PROCESS, "shared", {})  # otherwise every App in later tests would get this task

    @shared_task(name="names.shared", ignore_result=True)
    def send_mail(address: str) -> None:
        """Sent through the current App."""

    greenworker_app.set_current()
    send_mail.delay("ann@example.com")
    assert_enqueued("names.shared", args=["ann@example.com"])


def test_attributes_of_a_running_task(eager_app: App) -> None:
    missing = []

    @eager_app.task(bind=True, max_retries=3, default_retry_delay=0)
    def run(self: Any, how: str) -> int:
        request = self.request
        assert request is current_context()
        missing.extend(name for name in REQUEST.split() if request.get(name, missing) is missing)
        self.update_state(state="PROGRESS", meta={"done": 1})
        self.send_event("task-progress", percent=50)
        if how == "retry" and not request.retries:
            raise self.retry((how,), {}, exc=LookupError("not yet"), countdown=0, max_retries=5, priority=1)
        if how == "reject":
            raise greenworker.Reject("no", requeue=False)
        return int(request.retries)

    assert run.delay("retry").get(timeout=5, propagate=False) == 1
    assert run.apply(("plain",)).result == 0
    assert run.apply(("reject",), throw=False).state == "REJECTED"
    assert missing == []


def test_hooks_and_their_arguments(eager_app: App) -> None:
    told = []

    class Watched(greenworker.Task):
        def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
            told.append("before_start")

        def on_success(self, retval: Any, task_id: str, args: Any, kwargs: Any) -> None:
            told.append("on_success")

        def on_retry(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
            told.append("on_retry")

        def on_failure(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
            assert "Traceback" in einfo.traceback
            told.append("on_failure")

        def after_return(self, status: str, retval: Any, *id_args_kwargs_einfo: Any) -> None:
            assert len(id_args_kwargs_einfo) == 4
            told.append(f"after_return {status}")

    @eager_app.task(base=Watched, bind=True)
    def run(self: Any, how: str) -> None:
        if how == "fail":
            raise LookupError(how)
        if how == "retry" and not self.request.retries:
            raise self.retry(countdown=0)

    run.delay("retry")
    assert told == ["before_start", "on_retry", "before_start", "on_success", "after_return SUCCESS"]
    with pytest.raises(LookupError):
        run.delay("fail")
    assert told[5:] == ["before_start", "on_failure", "after_return FAILURE"]


def test_a_celery_client_signs_its_messages() -> None:
    from greenworker.protocol.signing import sign_before_publish

    headers: dict[str, Any] = {"task": "names.add", "id": "1"}
    body = ((1, 2), {}, {"callbacks": None, "errbacks": None, "chain": None, "chord": None})
    sign_before_publish(body, headers, {"correlation_id": "1"}, key="Zk3v" * 8, serializer="json")
    assert len(headers) == 3


def test_errors_have_their_documented_details() -> None:
    bulk = errors.BulkError("not confirmed", ["sent"], ["unsent"])
    assert (bulk.sent, bulk.unsent) == (["sent"], ["unsent"])
    assert issubclass(errors.PublishError, errors.BrokerError)
    assert issubclass(errors.ResultTimeoutError, TimeoutError)
    assert issubclass(errors.BrokerError, errors.GreenworkerError)
