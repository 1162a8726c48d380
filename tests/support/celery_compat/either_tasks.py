"""Tasks that both greenworker and Celery run, so that their behavior can be compared.

``tasks`` registers them with greenworker's App, ``celery_tasks`` with a Celery app. They record their request
explicitly, because the journal cannot see the context of a Celery task.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType
from typing import Any

import kombu

from tests.support.journal import VARIABLE, Journal, note
from tests.support.polling import wait_until
from tests.support.worker import Ini

HELD = 30.0  # seconds that a held task waits to be released
# Minimum duration of a retry, in seconds. Celery publishes a retry before it stores RETRY. If another of its threads
# finishes the retry first, which can happen when jitter makes the delay 0, RETRY overwrites the result.
STORED = 0.5

RETRY_DELAYS = "RETRY_DELAYS"  # if this variable is set, the journal has the delay that each retry was given

URGENT = "urgent"  # a queue with priorities
QUEUES = ("celery", URGENT)
SERIALIZERS = ("json", "msgpack", "yaml")
MAX_PRIORITY = 9


def celery_settings() -> dict[str, Any]:
    """Return the settings for these queues and serializers, for a Celery client or worker."""
    arguments = {"celery": None, URGENT: {"x-max-priority": MAX_PRIORITY}}
    queues = [
        kombu.Queue(name, kombu.Exchange(name), routing_key=name, queue_arguments=arguments[name]) for name in QUEUES
    ]
    return {"task_queues": queues, "accept_content": SERIALIZERS, "result_accept_content": ["json"]}


def our_settings() -> Ini:
    """Return greenworker's equivalent of ``celery_settings``."""
    return {
        "worker": {"queues": ", ".join(QUEUES), "concurrency": 20},
        "broker": {"accept": ", ".join(SERIALIZERS)},
        f"queue {URGENT}": {"max_priority": MAX_PRIORITY},
    }


class ShopError(Exception):
    """A project-specific exception."""


def ran(request: Any, **what: Any) -> None:
    """Record this run, using only attributes that both kinds of request have."""
    note(
        id=request.id,
        name=request.task,
        retries=request.retries,
        parent=request.parent_id,
        root=request.root_id,
        **what,
    )


def tried(request: Any) -> None:
    """Record this run. If it is a retry, wait until the state of the previous try must have been stored."""
    ran(request)
    if request.retries:
        time.sleep(STORED)


def iso(moment: Any) -> str | None:
    """Return a date as text. Celery's request holds a string where ours holds a datetime."""
    return moment.isoformat() if isinstance(moment, datetime) else moment


# --- return values and exceptions -------------------------------------------------------------------------------------


def echo(self: Any, *args: Any, **kwargs: Any) -> Any:
    ran(self.request, args=repr(args)[:100])
    return [args, kwargs]


def add(x: int, y: int = 0) -> int:
    return x + y


def give(value: Any) -> Any:
    return value


def give_many(size: int) -> str:
    return "é" * size


def give_time() -> Any:
    return {"when": datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC)}


def unstorable() -> object:
    return object()


def total(self: Any, *numbers: int) -> int:
    ran(self.request, args=list(numbers))
    return sum(numbers)


def told(self: Any) -> dict[str, Any]:
    """Return the metadata of the message, and the time at which the task ran."""
    request = self.request
    ran(request)
    return {
        "at": time.time(),
        "eta": iso(request.eta),
        "expires": iso(request.expires),
        "headers": request.headers or {},
        "priority": request.delivery_info["priority"],
        "limits": list(request.timelimit or (None, None)),
        "own id": request.correlation_id == request.root_id == request.id,
    }


def fails(self: Any, *args: Any) -> None:
    ran(self.request, args=list(args))
    raise ShopError(*args)


def chained() -> None:
    try:
        raise KeyError("inner")
    except KeyError as exc:
        raise ShopError("outer") from exc


def unspeakable() -> None:
    raise ShopError(object())


def breaks() -> None:
    raise KeyError("on purpose")


# --- retries ----------------------------------------------------------------------------------------------------------


def retries(self: Any, failures: int, **options: Any) -> int:
    """Fail ``failures`` times, passing ``options`` to ``retry``."""
    tried(self.request)
    if self.request.retries < failures:
        raise self.retry(exc=ShopError(f"try {self.request.retries}"), **options)
    return int(self.request.retries)


def gives_up(self: Any) -> None:
    tried(self.request)
    raise self.retry(countdown=0)


def autoretries(self: Any, failures: int) -> int:
    """Fail ``failures`` times, leaving the retries to ``autoretry_for``."""
    tried(self.request)
    if self.request.retries < failures:
        raise ShopError(f"try {self.request.retries}")
    return int(self.request.retries)


def flaky(self: Any, failures: int = 1) -> int:
    """Like ``retries``, but without waiting for the previous state to be stored. Use ``retries`` to check states."""
    ran(self.request)
    if self.request.retries < failures:
        raise self.retry(exc=ShopError("again"), countdown=0.2)
    return int(self.request.retries)


BACKOFFS = {
    "doubling": {"retry_backoff": True, "retry_jitter": False},
    "from_two": {"retry_backoff": 2, "retry_jitter": False},
    "capped": {"retry_backoff": 8, "retry_backoff_max": 1, "retry_jitter": False},
    "jittered": {"retry_backoff": True, "retry_jitter": True},
    "constant": {"retry_kwargs": {"countdown": 0.5}},
}


# --- long-running tasks -----------------------------------------------------------------------------------------------


def sleeps(self: Any) -> None:
    """Sleep until a time limit interrupts the task."""
    ran(self.request)
    time.sleep(30)


def held(self: Any, gate: str, state: str | None = None) -> str:
    """Block until the file ``gate`` exists, in the custom ``state`` if one is given."""
    if state is not None:
        self.update_state(state=state, meta={"done": 1})
    wait_until(Path(gate).exists, HELD, "the gate to open")
    return "let go"


def errback(request: Any, exc: BaseException, traceback: Any, *more: int) -> None:
    """An errback that is called directly in the worker where the task failed."""
    trace = type(exc).__name__ in str(traceback)
    note(id=request.id, errback=[type(exc).__name__, list(exc.args)], traceback=trace, more=list(more))


def old_errback(self: Any, task_id: str, *more: int) -> None:
    """An errback that is sent as a task, because of its signature."""
    ran(self.request, of=task_id, more=list(more))


PLAIN = (add, give, give_many, give_time, unstorable, chained, unspeakable, breaks, errback)
BOUND = (echo, total, told, fails, sleeps, held, old_errback)


def define(app: Any, who: str, errors: ModuleType) -> None:
    """Register the tasks with ``app``. ``who`` appears in some journal lines, ``errors`` is the app's exceptions
    module.
    """
    for function in PLAIN:
        app.task(name=f"shop.{function.__name__}")(function)
    for function in BOUND:
        app.task(name=f"shop.{function.__name__}", bind=True)(function)
    app.task(name="shop.held_started", bind=True, track_started=True)(held)
    app.task(name="shop.told_quietly", bind=True, ignore_result=True)(told)
    app.task(name="shop.total_quietly", bind=True, ignore_result=True)(total)
    app.task(name="shop.retries", bind=True, default_retry_delay=1)(retries)
    app.task(name="shop.flaky", bind=True, max_retries=5)(flaky)
    app.task(name="shop.gives_up", bind=True, max_retries=1)(gives_up)
    for name, options in BACKOFFS.items():
        task = app.task(name=f"shop.retries_{name}", bind=True, max_retries=2, autoretry_for=(ShopError,), **options)
        task(autoretries)

    @app.task(name="shop.cleans_up", bind=True)  # type: ignore[untyped-decorator]
    def cleans_up(self: Any) -> str:
        ran(self.request)
        try:
            time.sleep(30)
        except errors.SoftTimeLimitExceeded:
            return "cleaned up"
        return "slept"

    @app.task(name="shop.rejects", bind=True, acks_late=True)  # type: ignore[untyped-decorator]
    def rejects(self: Any) -> None:
        ran(self.request)
        raise errors.Reject("not mine", requeue=False)

    @app.task(name="shop.rejects_once", bind=True, acks_late=True)  # type: ignore[untyped-decorator]
    def rejects_once(self: Any) -> int:
        """Requeue the message on its first delivery."""
        ran(self.request)
        runs = len(Journal(Path(os.environ[VARIABLE])).of(self.request.id))
        if runs == 1:
            raise errors.Reject("later", requeue=True)
        return runs

    @app.task(name="shop.ignores", bind=True)  # type: ignore[untyped-decorator]
    def ignores(self: Any, state: str | None = None) -> None:
        ran(self.request)
        if state is not None:
            self.update_state(state=state, meta={"done": 1})
        raise errors.Ignore

    @app.task(name="shop.asks")  # type: ignore[untyped-decorator]
    def asks(for_what: str) -> None:
        """Like ``rejects`` or ``ignores``, but with the app's default ack policy."""
        raise errors.Reject("no", requeue=False) if for_what == "reject" else errors.Ignore()

    @app.task(name="shop.sends")  # type: ignore[untyped-decorator]
    def sends() -> None:
        app.tasks["shop.add"].delay(1, y=2)

    @app.task(name="shop.tells", bind=True)  # type: ignore[untyped-decorator]
    def tells(self: Any) -> None:
        """Send a custom event."""
        self.send_event("task-progress", percent=50)

    @app.task(name="shop.note", ignore_result=True)  # type: ignore[untyped-decorator]
    def noted(number: int) -> None:
        note(event="end", number=number, who=who)

    @app.task(name="shop.hold", ignore_result=True, acks_late=True)  # type: ignore[untyped-decorator]
    def hold(number: int, seconds: float) -> None:
        note(event="begin", number=number, who=who)
        time.sleep(seconds)
        note(event="end", number=number, who=who)


# --- signals ----------------------------------------------------------------------------------------------------------

OF_TASKS = (
    "task_received",
    "task_prerun",
    "task_postrun",
    "task_success",
    "task_failure",
    "task_retry",
    "task_revoked",
)
OF_MESSAGES = ("before_task_publish", "after_task_publish", "task_unknown", "task_rejected")
OF_WORKERS = ("worker_init", "worker_ready", "worker_shutting_down", "worker_shutdown")
VALUES = ("state", "result", "retval", "exception", "expired", "terminated", "how", "sig", "name", "args", "kwargs")
SIGNALS = "NOTE_SIGNALS"  # if this environment variable is set, every signal is recorded with its arguments


def listen(signals: ModuleType, current: Callable[[], str | None]) -> None:
    """Record every signal in ``signals`` if SIGNALS is set. ``current`` returns the id of the current task."""
    if RETRY_DELAYS in os.environ:
        signals.task_retry.connect(_note_retry_delay)
    if SIGNALS in os.environ:
        for name in (*OF_TASKS, *OF_MESSAGES, *OF_WORKERS):
            getattr(signals, name).connect(_SignalRecorder(name, current), weak=False)


def _note_retry_delay(request: Any, reason: Any, **_: Any) -> None:
    note(id=f"delay of {request.id}", retries=request.retries, seconds=reason.when)


class _SignalRecorder:
    """A receiver that records one signal."""

    def __init__(self, name: str, current: Callable[[], str | None]) -> None:
        self.name = name
        self._current = current

    def __call__(self, sender: Any = None, **arguments: Any) -> None:
        arguments.pop("signal")
        values = {name: _comparable(arguments[name]) for name in VALUES if name in arguments}
        task = _task_of(self.name, sender, arguments)
        carried = {"keywords": sorted(arguments), "values": values, "task_id": _id_of(arguments)}
        note(event=self.name, of=task, current=self._current(), **carried)


def _comparable(value: Any) -> Any:
    """Return a readable, comparable form of ``value``. Exceptions become class names, because their reprs differ."""
    if isinstance(value, BaseException):
        return type(value).__name__
    return value if value is None or isinstance(value, (bool, int, str)) else repr(value)


def _task_of(name: str, sender: Any, arguments: dict[str, Any]) -> str | None:
    """Return the name of the task that a signal refers to."""
    if name == "task_received":
        return str(arguments["request"].name)
    if name in OF_TASKS:
        return str(sender.name)
    return str(sender) if name.endswith("publish") else None


def _id_of(arguments: dict[str, Any]) -> str | None:
    request = arguments.get("request")
    found = arguments.get("task_id") or (request.id if request is not None else None)
    return str(found) if found else None
