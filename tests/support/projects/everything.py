"""A pure Celery project that uses every task feature: hooks, retries, canvases and all kinds of errors.

Its settings, tasks and receivers are typical of real projects. Each signal, hook and errback appends a line to the file
named by PROJECT_JOURNAL, from the process that calls it. If PROJECT_HOOKS is "signals", most tasks have no hooks, and
if it is "none", no signal has a receiver either.
"""

# ruff: noqa: PLR0917 - hooks and receivers have as many arguments as Celery gives them

import importlib.util
import json
import os
import sys
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone

from celery import Celery, Task, chain, chord, current_task, group, shared_task, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.result import allow_join_result
from celery.worker.request import Request
from celery.worker.strategy import default as default_strategy

from tests.support.celery_compat.configurations import observe


def note(task_id, what, *details, root=None):
    """Append a line in one write, so that many processes can share the file."""
    run = current_task.request.retries if current_task else 0
    details = [text if len(text) < 300 else type(value).__name__ for value in details for text in [shown(value)]]
    journal = os.open(os.environ["PROJECT_JOURNAL"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.write(journal, (json.dumps([root, task_id, run, what, *details]) + "\n").encode())
    os.close(journal)


def shown(value):
    """Return a repr that is identical in every process for equal values of equal types."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key!r}: {shown(value[key])}" for key in sorted(value, key=str)) + "}"
    if isinstance(value, (list, tuple)) and type(value) in {list, tuple}:
        return type(value).__name__ + "(" + ", ".join(map(shown, value)) + ")"
    return repr(value)


class Noted(Task):
    """The default task class, which records every hook."""

    abstract = True

    def before_start(self, task_id, args, kwargs):
        note(task_id, "before_start", args, kwargs, self.request.retries, root=self.request.root_id)

    def on_success(self, retval, task_id, args, kwargs):
        note(task_id, "on_success", retval, args, kwargs)

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        note(task_id, "on_retry", exc, args, kwargs, type(einfo).__name__)

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        note(task_id, "on_failure", exc, args, kwargs, type(einfo).__name__, str(einfo).splitlines()[-1])

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        note(task_id, "after_return", status, retval, args, kwargs, einfo)


HOOKS = ("before_start", "on_success", "on_retry", "on_failure", "after_return")
HAS_HOOKS = "PROJECT_HOOKS" not in os.environ
HAS_RECEIVERS = os.environ.get("PROJECT_HOOKS") != "none"
if not HAS_HOOKS:
    for hook in HOOKS:
        delattr(Noted, hook)

zone = timezone(timedelta(hours=5))
app = Celery(
    "project",
    broker=os.environ["PROJECT_BROKER"],
    backend=os.environ["PROJECT_BACKEND"],
    task_cls="tests.support.projects.everything:Noted",
)
app.conf.update(
    result_extended=True,
    result_expires=600,
    task_annotations={
        "tests.support.projects.everything.annotated": {
            "rate_limit": "100/s",
            "on_success": lambda *args: note(args[2], "x"),
        }
    },
    worker_hijack_root_logger=False,
    worker_cancel_long_running_tasks_on_connection_loss=False,
    broker_connection_retry_on_startup=True,
)


# --- signals ------------------------------------------------------------------------------------------------------


def receives(signal):
    return signal.connect if HAS_RECEIVERS else lambda receiver: receiver


def sender_of(sender):
    return getattr(sender, "name", type(sender).__name__)


@receives(signals.task_prerun)
def on_prerun(sender, task_id, task, args, kwargs, **more):
    root = task.request.root_id
    note(task_id, "prerun", sender_of(sender), sender is task, args, kwargs, sorted(more), root=root)


@receives(signals.task_postrun)
def on_postrun(sender, task_id, task, args, kwargs, retval, state, **more):
    note(task_id, "postrun", sender_of(sender), sender is task, args, kwargs, retval, state, sorted(more))


@receives(signals.task_success)
def on_success(sender, result, runtime=None, **more):
    note(sender.request.id, "success", sender_of(sender), result, type(runtime).__name__, sorted(more))


@receives(signals.task_failure)
def on_failure(sender, task_id, exception, args, kwargs, traceback, einfo, **more):
    kind = type(einfo).__name__
    note(task_id, "failure", sender_of(sender), exception, args, kwargs, kind, sorted(more))


@receives(signals.task_retry)
def on_retry(sender, request, reason, einfo, **more):
    note(request.id, "retry", sender_of(sender), type(reason).__name__, type(einfo).__name__, sorted(more))


@receives(signals.task_revoked)
def on_revoked(sender, request, terminated, signum, expired, **more):
    note(request.id, "revoked", sender_of(sender), terminated, expired, sorted(more), root=request.root_id)


@receives(signals.task_internal_error)
def on_internal_error(sender, task_id, args, kwargs, request, exception, traceback, einfo, **more):
    note(task_id, "internal_error", sender_of(sender), args, kwargs, exception, sorted(more))


# --- what a task sees ---------------------------------------------------------------------------------------------


@app.task(bind=True, max_retries=1)
def request(self, *args, retry=False, **kwargs):
    """Return the repr of every attribute of ``self.request``."""
    if retry and not self.request.retries:
        raise self.retry(countdown=0.1)
    names = {name for name in dir(self.request) if not name.startswith("_")}
    return {name: shown(value) for name in sorted(names) if not callable(value := getattr(self.request, name))}


@app.task(bind=True, base=Task)
def outer(self, number):
    """Sleep and call other tasks, then return the names of the checks on the task context that failed."""
    me = self.request.id
    wrong = []

    def check(what, right):
        if not right:
            wrong.append(what)

    time.sleep(0.002)
    check("called", inner(number, me) == [])
    applied = inner.apply((number, me), {"applied": True})
    check(f"applied {applied.result}", applied.result == [])
    check("request", self.request.id == me and self.request.args == [number])
    check("current_task", current_task.request.id == me and current_task.name == self.name)
    check("worker task", app.current_worker_task.request.id == me)
    return wrong


@app.task(bind=True, base=Task)
def inner(self, number, outside, applied=False):
    time.sleep(0.001)
    seen = self.request
    right = {
        "directly": seen.called_directly is not applied and seen.is_eager is applied,
        "id": (seen.id is None) is not applied and seen.id != outside,
        "args": list(seen.args) == [number, outside],
        "current": current_task.name == self.name,
        "worker": applied or app.current_worker_task.request.id == outside,
    }
    return [what for what, is_so in right.items() if not is_so]


# --- outcomes -----------------------------------------------------------------------------------------------------


@app.task
def add(*numbers):
    return sum(numbers)


@app.task
def total(numbers):
    return sum(numbers)


@app.task(ignore_result=True)
def quiet(*args):
    return list(args)


@app.task(bind=True, max_retries=2)
def retries(self, how, number=0):  # noqa: PLR0912
    """Retry in the way that ``how`` names, and return the arguments of the last run."""
    times = self.request.retries
    if times == 0 or how in {"for ever", "for ever with exc", "with exc raised"}:
        soon = {"countdown": 0.1}
        match how:
            case "countdown":
                raise self.retry(**soon)
            case "eta":
                raise self.retry(eta=datetime.now(UTC) + timedelta(seconds=0.1))
            case "args":
                raise self.retry(args=["args", 7], **soon)
            case "kwargs":
                raise self.retry(kwargs={"number": 8}, **soon)
            case "exc" | "for ever with exc":
                raise self.retry(exc=KeyError("lost"), **soon)
            case "with exc raised":
                try:
                    raise KeyError("raised")
                except KeyError as exc:
                    self.retry(exc=exc, **soon)
            case "exception group":
                raise self.retry(exc=ExceptionGroup("some failed", [UnpicklableError("this", "that")]), **soon)
            case "frozen exception":
                raise self.retry(exc=FrozenError(7), **soon)
            case "max_retries":
                raise self.retry(max_retries=0, **soon)
            case "goes on":
                later = {"countdown": 1.0}  # the first run must store its result before the second one does
                return [type(self.retry(throw=False, **later)).__name__]
            case "options":
                raise self.retry(priority=3, headers={"more": 1}, **soon)
            case _:
                raise self.retry(**soon)
    note(self.request.id, "ends")
    return [how, number, times, self.request.priority if hasattr(self.request, "priority") else None]


@app.task(
    bind=True, autoretry_for=(OSError,), dont_autoretry_for=(FileNotFoundError,), retry_backoff=True,
    retry_backoff_max=0.1, retry_jitter=False, retry_kwargs={"max_retries": 2},
)  # fmt: skip
def retries_by_itself(self, error, failures):
    if self.request.retries < failures:
        raise {"OSError": OSError, "FileNotFoundError": FileNotFoundError}[error]("away")
    return self.request.retries


@app.task(bind=True)
def replaced(self, how):
    replacement = {
        "task": add.s(1, 2),
        "chain": chain(add.s(1, 2), add.s(3)),
        "group": group(add.s(1), add.s(2)),
        "chord": chord([add.s(1), add.s(2)], total.s()),
        "failing task": fails.s("replaced"),
    }[how]
    return self.replace(replacement)


@app.task(bind=True)
def grows(self, *numbers):
    """Add a task to the chord that this task belongs to."""
    self.add_to_chord(add.s(*numbers))
    return sum(numbers)


@app.task(bind=True)
def reports(self):
    """Store a custom state and read it back."""
    self.update_state(state="PROGRESS", meta={"done": 1})
    found = self.AsyncResult(self.request.id)
    return [found.state, found.info]


class UnpicklableError(Exception):
    """An exception that cannot be reconstructed from its args."""

    def __init__(self, one, two):
        super().__init__(f"{one} and {two}")


@dataclass(frozen=True)
class FrozenError(Exception):
    order: int


@app.task(bind=True, throws=(LookupError,))
def fails(self, how, *_):  # noqa: PLR0912
    """Fail in the way that ``how`` names."""
    match how:
        case "expected":
            raise KeyError("expected")
        case "unpicklable":
            raise UnpicklableError("this", "that")
        case "exception group":
            raise ExceptionGroup("some failed", [UnpicklableError("this", "that")])
        case "frozen exception":
            raise FrozenError(7)
        case "with an object":
            raise ValueError(UnpicklableError)
        case "with a cause":
            raise ValueError("effect") from OSError("cause")
        case "with a class made here":
            raise type("Local", (Exception,), {})("local")
        case "exits":
            sys.exit(3)
        case "exits quietly":
            raise SystemExit
        case "is interrupted":
            raise KeyboardInterrupt
        case "ignored":
            note(self.request.id, "ends")
            raise Ignore("never mind")
        case "ignores its result":
            self.request.ignore_result = True
            note(self.request.id, "ends")
            return "unwanted"
        case "rejected":
            raise Reject("no", requeue=False)
        case "requeued":
            if not self.request.delivery_info["redelivered"]:
                note(self.request.id, "ends")
                raise Reject("again", requeue=True)
            return "came again"
        case "returns an object":
            return object()
        case "returns too deep a list":
            deep = []
            for _ in range(5_000 if sys.version_info < (3, 14) else 300_000):  # deep enough to exhaust the stack
                deep = [deep]
            return deep
    raise ValueError(how)


@app.task(bind=True, acks_late=True)
def fails_late(self, how, *_):
    return fails.run(how)


@app.task(bind=True, acks_late=True, acks_on_failure_or_timeout=False)
def fails_unacked(self, how, *_):
    return fails.run(how)


@app.task(
    bind=True, acks_late=True, acks_on_failure_or_timeout=False, reject_on_worker_lost=True, time_limit=0.4,
)  # fmt: skip
def comes_again(self, how):
    """Fail so that the task's options requeue the message, then succeed on redelivery."""
    if self.request.delivery_info["redelivered"]:
        return "came again"
    if how == "exits":
        sys.exit(3)
    return time.sleep(30)


@app.task(bind=True, retry_on_worker_lost=True, default_retry_delay=0.1)
def retried_if_lost(self):
    """Use an option that is new in Celery 5.7."""
    if self.request.retries == 0:
        sys.exit(3)
    return "retried"


# --- classes ------------------------------------------------------------------------------------------------------


class Counting(Noted):
    """A stateful task class that overrides ``__call__``."""

    abstract = True

    def __init__(self):
        self.calls = 0

    def __call__(self, *args, **kwargs):
        self.calls += 1
        note(self.request.id, "__call__", args, kwargs, self.request.called_directly)
        return super().__call__(*args, **kwargs)


@app.task(base=Counting, bind=True)
def counted(self, number):
    """Check that all calls share the same ``self``."""
    return [self.calls > 0, self is app.tasks[self.name], self.request.called_directly, number]


class Greeting(Counting):
    name = "project.greeting"
    greeting = "hello"

    def run(self, whom):
        return f"{self.greeting} {whom}"


greeting = app.register_task(Greeting())


class HookFails(Noted):
    abstract = True

    def on_success(self, retval, task_id, args, kwargs):
        super().on_success(retval, task_id, args, kwargs)
        raise ValueError("from on_success")


@app.task(base=HookFails)
def hook_fails():
    return 1


class StartFails(Noted):
    abstract = True

    def before_start(self, task_id, args, kwargs):
        super().before_start(task_id, args, kwargs)
        raise ValueError("from before_start")


@app.task(base=StartFails)
def start_fails():
    return 1


@shared_task(bind=True)
def shared(self, number):
    return [self.name, self.app.main, number]


@app.task(name="project.first")
def two_names(number):
    return number


app.tasks["project.second"] = app.tasks["project.first"]


@app.task(lazy=False)
def eagerly_bound(number):
    return number


@app.task(typing=False)
def untyped(number):
    return number


@app.task
def annotated(number):
    return number


if importlib.util.find_spec("pydantic"):
    from pydantic import BaseModel

    class Order(BaseModel):
        apples: int

    @app.task(pydantic=True)
    def ordered(order: Order) -> Order:
        return Order(apples=order.apples + 1)


# --- canvases -----------------------------------------------------------------------------------------------------


@app.task(bind=True)
def makes_chord(self, *numbers):
    return chord([add.s(number, 1) for number in numbers], total.s()).delay().id


@app.task
def waits_for(number):
    """Wait for another task, which is only safe if the pool is large enough."""
    return add.delay(number, 1).get(timeout=60, disable_sync_subtasks=False)


@app.task
def waits_allowed(number):
    with allow_join_result():
        return add.delay(number, 1).get(timeout=60)


@app.task
def waits_denied(number):
    return add.delay(number, 1).get(timeout=60)


@app.task
def new_errback(request, exc, traceback):
    note(request.id, "new errback", exc, type(traceback).__name__, sorted(vars(request)))


@app.task
def old_errback(task_id):
    note(task_id, "old errback")
    return task_id


@app.task(bind=True)
def bound_errback(self, task_id):
    note(task_id, "bound errback")


# --- outcomes decided outside the task body -----------------------------------------------------------------------


@app.task(bind=True, track_started=HAS_HOOKS)
def sleeps(self, seconds):
    """Sleep, and record a soft time limit."""
    try:
        note(self.request.id, "sleeps")
        time.sleep(seconds)
    except SoftTimeLimitExceeded as exc:
        note(self.request.id, "soft limit", exc)
        return "cut short"
    return "slept"


@app.task(bind=True, acks_late=True)
def sleeps_late(self):
    """Sleep, but only at the first delivery."""
    if not self.request.delivery_info["redelivered"]:
        time.sleep(60)
    return "came again"


@app.task(time_limit=0.4)
def hard_limit():
    time.sleep(30)


@app.task(soft_time_limit=0.3)
def soft_limit():
    time.sleep(30)


@app.task(time_limit=0.4)
def swallows():
    """Swallow the time limit and keep running for as long as possible."""
    for _ in range(20):
        try:
            time.sleep(0.1)
        except BaseException:
            continue


@app.task(time_limit=0.4)
def computes():
    until = time.monotonic() + 30
    while time.monotonic() < until:
        pass


class OwnRequest(Request):
    """The example from Celery's documentation."""

    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        if not soft:
            note(self.id, "own on_timeout", timeout, self.task.name)

    def on_failure(self, exc_info, send_failed_event=True, return_ok=False):
        super().on_failure(exc_info, send_failed_event=send_failed_event, return_ok=return_ok)
        note(self.id, "own on_failure", exc_info.type.__name__, self.task.name)


class WithOwnRequest(Noted):
    abstract = True
    Request = "tests.support.projects.everything:OwnRequest"


@app.task(base=WithOwnRequest, time_limit=0.4)
def has_own_request(how):
    if how == "fails":
        raise ValueError(how)
    if how == "times out":
        time.sleep(30)
    return how


def own_strategy(task, app, consumer, **options):
    """Record each message, then pass it to the default strategy."""
    handle = default_strategy(task, app, consumer, **options)

    def handler(message, body, ack, reject, callbacks, **more):
        seen = message.headers["task"], message.headers.get("mine"), message.delivery_info["redelivered"]
        note(message.headers["id"], "own strategy", *seen)
        handle(message, body, ack, reject, callbacks, **more)

    return handler


@app.task(base=Noted, Strategy="tests.support.projects.everything:own_strategy")
def has_own_strategy(number):
    return number + 1


observe(app)
