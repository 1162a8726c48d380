"""User extensions of a worker: boot steps, an agent, strategies, commands and signal receivers.

The task ``tests.tell`` calls the worker's internal objects, so that a test can control a running worker.
"""

from __future__ import annotations

import json
import operator
import os
import random
import threading
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from greenworker.bootsteps import ConsumerStep, Step
from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.consumer.backlog import Backlog, Gauges
from greenworker.consumer.handlers import default
from greenworker.consumer.strategy import DefaultStrategy, TaskServices
from greenworker.control.node import Node
from greenworker.errors import SoftTimeLimitExceeded
from greenworker.execution.request import Request, Stage
from greenworker.protocol.message import TaskMessage
from greenworker.signals import node_join, node_leave, node_lost, worker_init
from tests.support.journal import note
from tests.support.pool.lag_probe import LagProbe
from tests.support.tasks import app

WATCH = "WATCH_FILE"  # names the file to which the worker writes its state, 20 times per second

workers: list[Any] = []
done: list[float] = []  # the monotonic time at which each counted task finished
pressures: list[float] = []


# --- receivers --------------------------------------------------------------------------------------------------------


@worker_init.connect
def keep(sender: Any, **_: Any) -> None:
    workers.append(sender)
    if WATCH in os.environ:
        threading.Thread(target=write_states, args=(sender, Path(os.environ[WATCH])), daemon=True).start()


@node_join.connect
def joined(sender: str, **kwargs: object) -> None:
    print("joined:", sender, flush=True)


@node_leave.connect
def left(sender: str, **kwargs: object) -> None:
    print("left:", sender, flush=True)


@node_lost.connect
def lost(sender: str, **kwargs: object) -> None:
    print("lost:", sender, flush=True)


# --- calls into the worker --------------------------------------------------------------------------------------------


@app.task(name="tests.tell")
def tell(method: str, *args: Any) -> Any:
    """Call ``method`` of the worker, such as dispatcher.revoke. Return its result, or the repr if JSON cannot encode
    it.

    For consumer.add_queue, the arguments are those of QueueSpec.
    """
    if method == "consumer.add_queue":
        args = (QueueSpec(*args),)
    value = operator.attrgetter(method)(workers[0])
    value = value(*args) if callable(value) else value
    if isinstance(value, Future):
        value = value.result(10)
    return value if isinstance(value, (int, str, tuple, dict, type(None))) else repr(value)


@app.task(name="tests.change_queues")
def change_queues(queue: str, times: int) -> int:
    """Add and cancel ``queue`` repeatedly, as fast as the worker can."""
    consumer = workers[0].consumer
    for _ in range(times):
        consumer.add_queue(QueueSpec(queue)).result(10)
        consumer.cancel_queue(queue)
    return times


@app.task(name="tests.lose_connection")
def lose_connection() -> None:
    """Raise a connection error in the consumer loop, as if the broker had disconnected."""

    def lose() -> None:
        raise ConnectionLostError("as the test wants it")

    workers[0].call_soon(lose)


@app.task(name="tests.load")
def load() -> dict[str, Any]:
    """Return the worker's view of its load."""
    worker = workers[0]
    requests = worker.ledger.at(Stage.RUNNING)
    return {
        "loop": worker.loop_watch.snapshot(),
        "running": worker.loop_watch.running(),
        "stacks": {request.name: worker.loop_watch.stack_of(request) for request in requests},
        "info": worker.blueprint.info(worker),
    }


# --- observing a busy worker ------------------------------------------------------------------------------------------


def write_states(worker: Any, path: Path) -> None:
    """Write a line every 50 ms. ``late`` holds the lags measured since the previous line."""
    probe = LagProbe(worker.backend)
    with path.open("w", buffering=1) as file:
        while True:
            time.sleep(0.05)
            late, probe.late = probe.late, []
            state = {
                "at": time.monotonic(),
                "late": late,
                "slots": worker.pool.size,
                "busy": worker.pool.busy,
                "done": len(done),
                "agents": {name: agent.info() for name, agent in worker.consumer.agents.items()},
                "pressure": max(pressures, default=0.0),
            }
            file.write(json.dumps(state) + "\n")


class QuickBacklog(Backlog):
    """The built-in backlog agent, with a short interval."""

    interval = 0.2

    def measured(self, gauges: Gauges) -> None:
        pressures.append(gauges.pressure)


@app.task(name="tests.counted", ignore_result=True)
def counted(seconds: float) -> None:
    time.sleep(seconds)
    done.append(time.monotonic())


@app.task(name="tests.mix", ignore_result=True)
def mix() -> None:
    """Sleep in nine calls out of ten, and use the CPU for 20 ms in the tenth."""
    if random.random() < 0.1:
        until = time.monotonic() + 0.02
        while time.monotonic() < until:
            pass
    else:
        time.sleep(0.1)
    done.append(time.monotonic())


# --- custom strategies and requests -----------------------------------------------------------------------------------


class CountingStrategy(DefaultStrategy):
    """Records each message, and raises for those with ``refuse``, which dead-letters them."""

    def __call__(self, message: TaskMessage, delivery: Delivery) -> None:
        note(event="strategy", message=message.id)
        if message.kwargs.get("refuse"):
            raise ValueError("this strategy refuses it")
        super().__call__(message, delivery)


class MarkedRequest(Request):
    """Adds a header to what the task sees."""

    __slots__ = ()

    def context(self, hostname: str) -> Any:
        context = super().context(hostname)
        context.headers = {**context.headers, "marked": type(self).__name__}
        return context


def make_strategy(task: Any, services: TaskServices) -> CountingStrategy:
    """The strategy factory of the task below."""
    print("a strategy for", task.name, flush=True)
    return CountingStrategy(task, services)


@app.task(
    name="tests.special",
    bind=True,
    Strategy="tests.support.task_modules.worker_parts:make_strategy",
    Request="tests.support.task_modules.worker_parts.MarkedRequest",
)
def special(self: Any, refuse: bool = False) -> Any:
    return dict(self.request.headers)


class SeenRequest(Request):
    """Records every hook of a request, calling super() as in Celery's documentation."""

    __slots__ = ()

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        super().on_accepted(pid, time_accepted)
        note(event="accepted", own=pid == os.getpid())

    def on_timeout(self, soft: bool, timeout: float) -> None:
        super().on_timeout(soft, timeout)
        note(event="timeout", soft=soft, timeout=timeout)

    def on_success(self, failed__retval__runtime: Any, **kwargs: Any) -> None:
        super().on_success(failed__retval__runtime, **kwargs)
        failed, value, _ = failed__retval__runtime
        note(event="success", failed=failed, value=value if isinstance(value, str) else None)

    def on_failure(self, exc_info: Any, send_failed_event: bool = True, return_ok: bool = False) -> None:
        super().on_failure(exc_info, send_failed_event=send_failed_event, return_ok=return_ok)
        note(event="failure", type=exc_info.type.__name__)

    def on_retry(self, exc_info: Any) -> None:
        super().on_retry(exc_info)
        note(event="retry", type=exc_info.type.__name__)


def without_demos(task: Any, app: Any, consumer: Any, **options: Any) -> Any:
    """A Celery-style strategy."""
    handle = default(task, app, consumer, **options)

    def handler(message: Any, body: Any, ack: Any, reject: Any, callbacks: Any, **more: Any) -> None:
        tenant = message.headers.get("tenant")
        if tenant == "demo":
            note(event="demo", id=message.headers["id"], payload=message.payload[0], host=consumer.hostname)
            ack()
        elif tenant == "banned":
            reject(requeue=False)
        else:
            handle(message, body, ack, reject, callbacks, **more)

    return handler


@app.task(
    name="tests.seen", bind=True, Request=SeenRequest, Strategy=without_demos, time_limit=0.6, soft_time_limit=0.3
)
def seen(self: Any, how: str) -> str:
    if how == "fails":
        raise ZeroDivisionError(how)
    if how == "is tried again" and not self.request.retries:
        raise self.retry(countdown=0)
    if how == "is slow":
        time.sleep(10)
    if how == "is too slow":
        try:
            time.sleep(10)
        except SoftTimeLimitExceeded:
            time.sleep(10)
    return how


# --- boot steps -------------------------------------------------------------------------------------------------------


class _Recording:
    """Records when a step starts and stops."""

    def start(self, parent: Any) -> None:
        note(event="start", step=self.name, restarts=parent.blueprint.restart_count)

    def stop(self, parent: Any) -> None:
        note(event="stop", step=self.name)


class BeforePool(_Recording, Step[Any]):
    """In the Worker blueprint, before the pool."""

    name = "before_pool"
    before = "pool"


class AfterTasks(_Recording, ConsumerStep[Any]):
    """In the Consumer blueprint, after the step that starts consuming. It restarts with every connection."""

    name = "after_tasks"
    after = "tasks"


class Last(_Recording, ConsumerStep[Any]):
    """Has no ordering constraints, so it comes last."""

    name = "last"


# --- remote-control commands ------------------------------------------------------------------------------------------


@app.inspect_command
def loudness(node: Node) -> dict[str, int]:
    return {"decibel": 3}


@app.control_command
def louder(node: Node, n: int = 1) -> dict[str, str]:
    return {"ok": f"{n} louder"}


@app.inspect_command
def hang(node: Node, path: str) -> str:
    """Reply once ``path`` exists."""
    deadline = time.monotonic() + 30
    while not Path(path).exists() and time.monotonic() < deadline:
        time.sleep(0.01)
    return "at last"


@app.inspect_command
def broken(node: Node) -> None:
    raise ZeroDivisionError("as the test wants it")


@app.inspect_command
def unsayable(node: Node) -> Any:
    return node
