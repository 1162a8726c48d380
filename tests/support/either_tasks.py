"""Tasks for an App of either kind: greenworker and Celery run the same functions, and what came of them is compared.

``tasks`` gives them to greenworker's App, ``celery_tasks`` to a Celery app. They note what they got and under whom they
ran, as the journal knows nothing of a Celery task.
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

HELD = 30.0  # seconds for which a task that is held waits to be let go
# Seconds that a repeated try takes at least. Celery sends a retry first and stores RETRY then: over the result of that
# retry, if another of its threads has ended it already, as it may where jitter makes its delay 0.
STORED = 0.5

URGENT = "urgent"  # a queue with priorities
QUEUES = ("celery", URGENT)
SERIALIZERS = ("json", "msgpack", "yaml")
MAX_PRIORITY = 9


def celery_settings() -> dict[str, Any]:
    """For a Celery app that sends, and for one whose worker runs: these queues and serializers."""
    arguments = {"celery": None, URGENT: {"x-max-priority": MAX_PRIORITY}}
    queues = [
        kombu.Queue(name, kombu.Exchange(name), routing_key=name, queue_arguments=arguments[name]) for name in QUEUES
    ]
    return {"task_queues": queues, "accept_content": SERIALIZERS, "result_accept_content": ["json"]}


def our_settings() -> Ini:
    """The same in greenworker's words."""
    return {
        "worker": {"queues": ", ".join(QUEUES), "concurrency": 20},
        "broker": {"accept": ", ".join(SERIALIZERS)},
        f"queue {URGENT}": {"max_priority": MAX_PRIORITY},
    }


class ShopError(Exception):
    """An exception of the project's own."""


def ran(request: Any, **what: Any) -> None:
    """A line about this run, with the names that both kinds of request have."""
    note(
        id=request.id,
        name=request.task,
        retries=request.retries,
        parent=request.parent_id,
        root=request.root_id,
        **what,
    )


def tried(request: Any) -> None:
    """A line about a run that may be one of several, which ends when the end of the one before must be stored."""
    ran(request)
    if request.retries:
        time.sleep(STORED)


def iso(moment: Any) -> str | None:
    """Celery's request has the text of a date where ours has the date."""
    return moment.isoformat() if isinstance(moment, datetime) else moment


# --- what they return and raise ---------------------------------------------------------------------------------------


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
    """What the message said beside its arguments, and when it ran."""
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
    """Fails so many times; ``options`` go to ``retry``."""
    tried(self.request)
    if self.request.retries < failures:
        raise self.retry(exc=ShopError(f"try {self.request.retries}"), **options)
    return int(self.request.retries)


def gives_up(self: Any) -> None:
    tried(self.request)
    raise self.retry(countdown=0)


def autoretries(self: Any, failures: int) -> int:
    """Fails so many times, and leaves it to ``autoretry_for`` when it runs again."""
    tried(self.request)
    if self.request.retries < failures:
        raise ShopError(f"try {self.request.retries}")
    return int(self.request.retries)


def flaky(self: Any, failures: int = 1) -> int:
    """The same without a word of the outcome before: where states are looked at, it is ``retries``."""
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


# --- tasks that take their time ---------------------------------------------------------------------------------------


def sleeps(self: Any) -> None:
    """Ends by its limits alone."""
    ran(self.request)
    time.sleep(30)


def held(self: Any, gate: str, state: str | None = None) -> str:
    """Runs until the file ``gate`` is there, in a state of its own if it is given one."""
    if state is not None:
        self.update_state(state=state, meta={"done": 1})
    wait_until(Path(gate).exists, HELD, "the gate to open")
    return "let go"


def errback(request: Any, exc: BaseException, traceback: Any, *more: int) -> None:
    """Is called where the task has failed."""
    trace = type(exc).__name__ in str(traceback)
    note(id=request.id, errback=[type(exc).__name__, list(exc.args)], traceback=trace, more=list(more))


def old_errback(self: Any, task_id: str, *more: int) -> None:
    """Is sent, as its arguments tell."""
    ran(self.request, of=task_id, more=list(more))


PLAIN = (add, give, give_many, give_time, unstorable, chained, unspeakable, breaks, errback)
BOUND = (echo, total, told, fails, sleeps, held, old_errback)


def define(app: Any, who: str, errors: ModuleType) -> None:
    """Make them tasks of ``app``; ``who`` stands in some notes, ``errors`` has its exceptions."""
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
        """Gives its message back to the queue the first time."""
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
        """``rejects`` and ``ignores``, with the acks that the app has."""
        raise errors.Reject("no", requeue=False) if for_what == "reject" else errors.Ignore()

    @app.task(name="shop.sends")  # type: ignore[untyped-decorator]
    def sends() -> None:
        app.tasks["shop.add"].delay(1, y=2)

    @app.task(name="shop.tells", bind=True)  # type: ignore[untyped-decorator]
    def tells(self: Any) -> None:
        """Tells monitors of itself."""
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
SIGNALS = "NOTE_SIGNALS"  # set it, and each signal is noted, with what it carries


def listen(signals: ModuleType, current: Callable[[], str | None]) -> None:
    """Note every signal of ``signals``, if asked to; ``current`` is the id of the task that runs here."""
    if SIGNALS in os.environ:
        for name in (*OF_TASKS, *OF_MESSAGES, *OF_WORKERS):
            getattr(signals, name).connect(_Noting(name, current), weak=False)


class _Noting:
    """Receives one signal."""

    def __init__(self, name: str, current: Callable[[], str | None]) -> None:
        self.name = name
        self._current = current

    def __call__(self, sender: Any = None, **arguments: Any) -> None:
        arguments.pop("signal")
        values = {name: _shown(arguments[name]) for name in VALUES if name in arguments}
        task = _task_of(self.name, sender, arguments)
        carried = {"keywords": sorted(arguments), "values": values, "task_id": _id_of(arguments)}
        note(event=self.name, of=task, current=self._current(), **carried)


def _shown(value: Any) -> Any:
    """For people, and to compare: of exceptions their class, since each side has its own way to print them."""
    if isinstance(value, BaseException):
        return type(value).__name__
    return value if value is None or isinstance(value, (bool, int, str)) else repr(value)


def _task_of(name: str, sender: Any, arguments: dict[str, Any]) -> str | None:
    """The name of the task that a signal is about."""
    if name == "task_received":
        return str(arguments["request"].name)
    if name in OF_TASKS:
        return str(sender.name)
    return str(sender) if name.endswith("publish") else None


def _id_of(arguments: dict[str, Any]) -> str | None:
    request = arguments.get("request")
    found = arguments.get("task_id") or (request.id if request is not None else None)
    return str(found) if found else None
