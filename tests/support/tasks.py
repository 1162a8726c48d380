"""The App that most tests run. Its tasks succeed, fail, retry, wait, publish and log, and write to the journal.

``hard_tasks`` adds tasks that are hard to stop, and ``worker_parts`` adds user extensions. All task names start with
``tests.``, except those of ``either_tasks``, such as ``shop.add``, which Celery workers also have.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from greenlet import GreenletExit

from greenworker import App, Ignore, Reject, Retry, SoftTimeLimitExceeded, errors, signals
from greenworker.app.context import current_context, worker_context
from tests.support.celery_compat import either_tasks
from tests.support.journal import note

app = App("tests", include=["tests.support.task_modules.hard_tasks", "tests.support.task_modules.worker_parts"])

either_tasks.define(app, "greenworker", errors)
either_tasks.listen(signals, lambda: getattr(current_context(), "id", None))

SLOTS = 4  # the number of slots that ``meets`` needs
MEETING = threading.Barrier(SLOTS)
MEETING_TIMEOUT = 10.0


class ShopError(Exception):
    """An app-specific exception."""


def wait_for_file(path: str) -> None:
    """Wait until ``path`` exists. Poll slowly, because hundreds of tasks may wait at once."""
    while not Path(path).exists():
        time.sleep(0.05)


@app.task(name="tests.add")
def add(x: Any, y: Any = 0) -> Any:
    note()
    return x + y


@app.task(name="tests.fail")
def fail(text: str) -> None:
    note()
    raise ShopError(text, 7)


@app.task(name="tests.size", ignore_result=True)
def size(text: str) -> None:
    note(size=len(text))


# --- long-running tasks -----------------------------------------------------------------------------------------------


@app.task(name="tests.work")
def work(seconds: float = 0.0) -> float:
    note(event="begin", pid=os.getpid())
    time.sleep(seconds)
    note(event="end", pid=os.getpid())
    return seconds


@app.task(name="tests.carries", ignore_result=True)
def carries(text: str, seconds: float) -> None:
    """Like ``work``, but with a large payload."""
    work.run(seconds)


@app.task(name="tests.early", acks_late=False)
def early(seconds: float) -> None:
    work.run(seconds)


@app.task(name="tests.tidy", bind=True)
def tidy(self: Any, seconds: float = 0.0) -> int:
    """Record that its ``finally`` block ran, however the task ended."""
    note(event="begin")
    try:
        time.sleep(seconds)
        note(event="end")
    finally:
        note(event="cleaned")
    return int(self.request.retries)


@app.task(name="tests.held")
def held(until: str) -> None:
    """Block until the file ``until`` exists."""
    note(event="begin")
    wait_for_file(until)
    note(event="end")


@app.task(name="tests.held_early", acks_late=False)
def held_early(until: str) -> None:
    held.run(until)


@app.task(name="tests.meets")
def meets() -> str:
    """Return once every slot is running this task."""
    MEETING.wait(MEETING_TIMEOUT)
    return "met"


@app.task(name="tests.limited", rate_limit="10/s")
def limited() -> None:
    note()


# --- results and exceptions that are hard to store --------------------------------------------------------------------


class Unprintable:
    """An object that cannot be encoded, and whose str and repr raise."""

    def __repr__(self) -> str:
        raise RuntimeError("no repr")

    __str__ = __repr__


class UnprintableError(Exception):
    """An exception whose str and repr raise."""

    def __str__(self) -> str:
        raise RuntimeError("no str")

    __repr__ = __str__


@app.task(name="tests.unprintable", bind=True)
def unprintable(self: Any, how: str) -> Any:
    note()
    match how:
        case "return":
            return Unprintable()
        case "raise":
            raise UnprintableError(Unprintable())
        case "reject":
            raise Reject(Unprintable())
        case "retry":
            raise self.retry(exc=UnprintableError(Unprintable()), countdown=0, max_retries=1)
    raise ValueError(how)


@app.task(name="tests.unencodable")
def unencodable(how: str) -> Any:
    if how == "return":
        return object()
    raise ShopError(object())


# --- Retry, Reject and Ignore -----------------------------------------------------------------------------------------


@app.task(name="tests.flaky", bind=True, max_retries=3, default_retry_delay=0.05)
def flaky(self: Any, failures: int) -> int:
    note()
    if self.request.retries < failures:
        raise self.retry(exc=ShopError(f"try {self.request.retries}"))
    return int(self.request.retries)


@app.task(name="tests.empties", bind=True, autoretry_for=(LookupError,), max_retries=2, default_retry_delay=0)
def empties(self: Any, how: str, items: list[int], *, more: dict[str, list[int]]) -> list[Any]:
    """Clear its mutable arguments and retry. Return the arguments that the last try received."""
    got = [items.copy(), more["items"].copy()]
    items.clear()
    more["items"].clear()
    if self.request.retries < 2:
        match how:
            case "retry":
                raise self.retry()
            case "new args":
                raise self.retry(args=(how, [self.request.retries]))
            case "new kwargs":
                raise self.retry(kwargs={"more": {"items": [self.request.retries]}})
            case "raised by hand":
                raise Retry
        raise LookupError(how)
    return got


@app.task(name="tests.gives_up", bind=True, max_retries=2, default_retry_delay=0.0)
def gives_up(self: Any) -> None:
    note()
    raise self.retry()


@app.task(name="tests.waits", bind=True, max_retries=1, default_retry_delay=30.0)
def waits(self: Any) -> None:
    note()
    raise self.retry(exc=ShopError("not yet"))


@app.task(name="tests.again", bind=True, max_retries=None)
def again(self: Any, delay: float) -> None:
    note(event="begin")
    raise self.retry(countdown=delay)


@app.task(name="tests.once_more", bind=True, max_retries=1)
def once_more(self: Any) -> None:
    if self.request.retries == 0:
        note(event="retry")
        raise self.retry(countdown=0)
    note(event="begin")
    note(event="end")


@app.task(
    name="tests.backoff", autoretry_for=(OSError,), max_retries=2, retry_backoff=True, retry_jitter=False, throws=()
)
def backoff() -> None:
    note()
    raise ConnectionError("again")


@app.task(name="tests.jitter", autoretry_for=(OSError,), max_retries=4, retry_backoff=True, retry_backoff_max=0.4)
def jitter() -> None:
    note()
    raise ConnectionError("again")


@app.task(name="tests.rejects")
def rejects() -> None:
    note()
    raise Reject("not mine")


@app.task(name="tests.picky", bind=True)
def picky(self: Any) -> str:
    """Requeue the message on its first delivery."""
    redelivered = self.request.delivery_info["redelivered"]
    note(redelivered=redelivered)
    if not redelivered:
        raise Reject("later", requeue=True)
    return "taken"


@app.task(name="tests.ignores")
def ignores() -> None:
    note()
    raise Ignore


# --- async def, exits -------------------------------------------------------------------------------------------------


@app.task(name="tests.async_add")
async def async_add(x: int, y: int = 0) -> int:
    async with asyncio.timeout(10), asyncio.TaskGroup() as group:
        parts = [group.create_task(asyncio.sleep(0.01, part)) for part in (x, y)]
    note()
    return sum(part.result() for part in parts)


@app.task(name="tests.async_publishes", bind=True)
async def async_publishes(self: Any, number: int) -> list[str]:
    self.update_state(state="PROGRESS", meta=number)
    self.send_event("task-progress", done=number)
    sent = add.delay(number)
    return [sent.id, (await asyncio.to_thread(add.delay, number)).id]


@app.task(name="tests.async_fail")
async def async_fail() -> None:
    await asyncio.sleep(0)
    raise ShopError("awaited")


@app.task(name="tests.slowly")
async def slowly(seconds: float) -> str:
    await asyncio.sleep(seconds)
    return "slept"


@app.task(name="tests.exits")
def exits(kind: str) -> None:
    note()
    kinds = (SystemExit, KeyboardInterrupt, GreenletExit, GeneratorExit, asyncio.CancelledError)
    raise {cls.__name__: cls for cls in kinds}[kind]("on purpose")


@app.task(name="tests.async_exits")
async def async_exits(kind: str) -> None:
    await asyncio.sleep(0)
    exits(kind)


@app.task(name="tests.async_child_exits")
async def async_child_exits() -> str:
    """Catch a SystemExit from a child task, which plain asyncio would propagate out of the loop."""
    child = asyncio.create_task(async_exits.run("SystemExit"))
    try:
        await child
    except SystemExit:
        return "caught"
    return "nothing was raised"


# --- states, calls, publishing ----------------------------------------------------------------------------------------


@app.task(name="tests.tracked", bind=True, track_started=True)
def tracked(self: Any, until: str) -> str:
    wait_for_file(until)
    self.update_state(state="PROGRESS", meta={"done": 1, "of": 2})
    wait_for_file(f"{until}.2")
    return "done"


@app.task(name="tests.inner", bind=True)
def inner(self: Any, x: int) -> list[Any]:
    request = self.request
    return [x, request.called_directly, request.id, request.retries]


@app.task(name="tests.calls", bind=True)
def calls(self: Any) -> Any:
    """Call another task directly, which must not send a message or change the current request."""
    before = self.request.id
    result = inner(5)
    return [result, before == self.request.id, self.request.called_directly]


@app.task(name="tests.publishes", bind=True)
def publishes(self: Any, count: int) -> list[str]:
    return [lineage.delay(number).id for number in range(count)]


@app.task(name="tests.lineage", bind=True)
def lineage(self: Any, number: int) -> None:
    note(number=number, root_id=self.request.root_id, parent_id=self.request.parent_id)


@app.task(name="tests.linked", ignore_result=True)
def linked(of: float, which: str) -> None:
    note(event=which, of=worker_context().parent_id)  # type: ignore[union-attr]


@app.task(name="tests.says", bind=True, max_retries=1, default_retry_delay=0)
def says(self: Any, what: str) -> str:
    """Record ``what``. Retry first if it ends in "retry", and reject the message instead if it is "reject"."""
    if what.endswith("retry") and self.request.retries == 0:
        raise self.retry()
    if what == "reject":
        raise Reject("not now")
    note(event=what)
    return what


# --- tasks that record their whole request ----------------------------------------------------------------------------


def iso(moment: datetime | None) -> str | None:
    return None if moment is None else moment.isoformat()


def note_request(request: Any) -> None:
    """Record all fields of the message, as the task sees them."""
    note(
        args=plain(request.args),
        kwargs=plain(request.kwargs),
        eta=iso(request.eta),
        expires=iso(request.expires),
        priority=request.delivery_info["priority"],
        queue=request.queue,
        headers=dict(request.headers),
        timelimit=list(request.timelimit),
        ignore_result=request.ignore_result,
        correlation_id=request.correlation_id,
        reply_to=request.reply_to,
        root_id=request.root_id,
        parent_id=request.parent_id,
        group=request.group,
        origin=request.origin,
    )


def plain(value: Any) -> Any:
    """Convert ``value`` for JSON. Types that JSON lacks become strings that include the type's name."""
    if isinstance(value, dict):
        return {key: plain(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(inner) for inner in value]
    return value if value is None or isinstance(value, (str, int, float)) else f"{type(value).__name__}: {value}"


@app.task(name="tests.told", bind=True)
def told(self: Any, *args: Any, **kwargs: Any) -> Sequence[Any]:
    note_request(self.request)
    return [plain(args), plain(kwargs)]


@app.task(name="tests.told_async", bind=True)
async def told_async(self: Any, *args: Any, **kwargs: Any) -> Sequence[Any]:
    await asyncio.sleep(0)
    note_request(self.request)
    return [plain(args), plain(kwargs)]


@app.task(name="tests.told_and_fails", bind=True)
def told_and_fails(self: Any, text: str) -> None:
    note_request(self.request)
    raise LookupError(text)


@app.task(name="tests.told_and_retries", bind=True, max_retries=10, default_retry_delay=0.02)
def told_and_retries(self: Any, failures: int, **kwargs: Any) -> int:
    """Retry until the retry count, including the client's initial value, reaches ``failures``."""
    note_request(self.request)
    if self.request.retries < failures:
        raise self.retry(exc=LookupError(f"try {self.request.retries}"))
    return int(self.request.retries)


@app.task(name="tests.told_and_stuck", bind=True)
def told_and_stuck(self: Any, catch: bool = False) -> str:
    """Sleep until a time limit interrupts the task."""
    note_request(self.request)
    try:
        time.sleep(30)
    except SoftTimeLimitExceeded:
        if not catch:
            raise
    return "cleaned up"


# --- tasks that log from every kind of thread -------------------------------------------------------------------------

logger = logging.getLogger("tests")
if "TASKS_LOG" in os.environ:  # a handler installed by the app
    logger.addHandler(logging.FileHandler(os.environ["TASKS_LOG"]))


@app.task(name="tests.logs")
def logs() -> None:
    """Log from the task, and from each kind of green thread that it can start."""
    logger.warning("from the task")
    child = threading.Thread(target=logger.warning, args=("from a thread",))
    child.start()
    child.join()
    for spawned in _ways_to_spawn():
        spawned()
    logger.warning("from the task again")


def _ways_to_spawn() -> list[Callable[[], object]]:
    """Return functions that each log from a new greenlet of the worker's backend, and wait for it."""
    if "gevent.monkey" in sys.modules and sys.modules["gevent.monkey"].is_module_patched("time"):
        import gevent
        import gevent.pool

        return [
            lambda: gevent.spawn(logger.warning, "from gevent.spawn").join(),
            lambda: gevent.spawn_later(0.01, logger.warning, "from gevent.spawn_later").join(),
            lambda: gevent.pool.Pool(2).spawn(logger.warning, "from a gevent pool").join(),
            lambda: gevent.spawn(lambda: gevent.spawn(logger.warning, "from a grandchild").join()).join(),
        ]
    import eventlet
    import eventlet.greenpool

    done = threading.Event()
    return [
        lambda: eventlet.spawn(logger.warning, "from eventlet.spawn").wait(),
        lambda: eventlet.spawn_after(0.01, logger.warning, "from eventlet.spawn_after").wait(),
        lambda: eventlet.greenpool.GreenPool(2).spawn(logger.warning, "from a GreenPool").wait(),
        lambda: eventlet.spawn_n(lambda: (logger.warning("from eventlet.spawn_n"), done.set())) or done.wait(5.0),
        lambda: eventlet.spawn(lambda: eventlet.spawn(logger.warning, "from a grandchild").wait()).wait(),
    ]


@app.task(name="tests.async_logs")
async def async_logs() -> None:
    async def log_later() -> None:
        await asyncio.sleep(0)
        logger.warning("from an asyncio task")

    logger.warning("from a coroutine")
    await asyncio.gather(log_later())
    await asyncio.to_thread(logger.warning, "from a native thread")


@app.task(name="tests.chatter")
def chatter(number: int) -> None:
    for line in range(500):
        logger.warning("%d %d", number, line)
        if line % 10 == 0:
            time.sleep(0)


@app.task(name="tests.async_chatter")
async def async_chatter(number: int) -> None:
    for line in range(500):
        logger.warning("%d %d", number, line)
        if line % 10 == 0:
            await asyncio.sleep(0)
