"""A pure Celery project that records each worker signal and inspects its sender.

Each line of the file named by PROJECT_JOURNAL holds a signal's name, its argument names and what the receiver saw.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import Celery, bootsteps, signals
from celery.utils.log import get_task_logger
from celery.worker.control import control_command, inspect_command
from kombu.common import QoS
from kombu.entity import Queue
from kombu.messaging import Consumer

OF_WORKERS = (
    "import_modules",
    "celeryd_init",
    "worker_init",
    "after_setup_logger",
    "after_setup_task_logger",
    "celeryd_after_setup",
    "worker_process_init",
    "worker_ready",
    "heartbeat_sent",
    "task_received",
    "task_rejected",
    "task_unknown",
    "worker_shutting_down",
    "worker_process_shutdown",
    "worker_shutdown",
)
SHOWN = ("sig", "how", "exitcode", "name", "id", "loglevel", "logfile")

logger = get_task_logger(__name__)
app = Celery("signalled", broker=os.environ["PROJECT_BROKER"], backend=os.environ["PROJECT_BACKEND"])
app.conf.update(task_default_queue=os.environ["PROJECT_QUEUE"], broker_connection_retry_on_startup=True)


def note(what: str, **more: Any) -> None:
    """Append one line in a single write."""
    journal = os.open(os.environ["PROJECT_JOURNAL"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.write(journal, (json.dumps({"what": what, **more}, default=repr) + "\n").encode())
    os.close(journal)


class Noting:
    """A receiver that records one signal."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __call__(self, sender: Any = None, **arguments: Any) -> None:
        arguments.pop("signal")
        values = {name: arguments[name] for name in SHOWN if name in arguments}
        note(
            self.name, arguments=sorted(arguments), values=values, sender=str(sender), **self._found(sender, arguments)
        )

    def _found(self, sender: Any, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return the attributes that receivers in real projects use."""
        inspector = INSPECTORS.get(self.name)
        return {} if inspector is None else inspector(sender, **arguments)


def _at_celeryd_init(sender: str, instance: Any, conf: Any, options: Any) -> dict[str, Any]:
    conf.task_track_started = True
    return {"app": instance.app is app, "hostname": instance.hostname == sender}


def _at_worker_init(sender: Any) -> dict[str, Any]:
    return {"app": sender.app is app, "concurrency": sender.concurrency}


def _at_logger(sender: None, logger: logging.Logger, **others: Any) -> dict[str, Any]:
    handlers = [type(handler).__name__ for handler in logger.handlers if not isinstance(handler, logging.NullHandler)]
    return {"logger": logger.name, "handlers": len(handlers), "propagate": bool(logger.propagate)}


def _at_after_setup(sender: str, instance: Any, conf: Any) -> dict[str, Any]:
    instance.app.amqp.queues.select_add(f"{os.environ['PROJECT_QUEUE']}.own")
    return {}


def _at_ready(sender: Any) -> dict[str, Any]:
    signals.task_received.connect(Noting("task_received"), weak=False)  # connected late, but must still be called
    with sender.app.connection() as connection:
        sender.app.send_task(whoami.name, ["from worker_ready"], connection=connection)
    queues = sorted(queue.name for queue in sender.task_consumer.queues)
    return {"app": sender.app is app, "hostname": sender.hostname, "worker": str(sender.controller), "queues": queues}


def _at_received(sender: Any, request: Any) -> dict[str, Any]:
    return {"task": request.name, "same id": request.id == request.task_id, "host": request.hostname}


def _at_bad_message(sender: Any, message: Any, **others: Any) -> dict[str, Any]:
    return {"type": message.content_type, "payload": message.payload}


INSPECTORS: dict[str, Callable[..., dict[str, Any]]] = {
    "celeryd_init": _at_celeryd_init,
    "worker_init": _at_worker_init,
    "after_setup_logger": _at_logger,
    "after_setup_task_logger": _at_logger,
    "celeryd_after_setup": _at_after_setup,
    "worker_ready": _at_ready,
    "task_received": _at_received,
    "task_rejected": _at_bad_message,
    "task_unknown": _at_bad_message,
}


for name in OF_WORKERS:
    if name != "task_received":
        getattr(signals, name).connect(Noting(name), weak=False)


@app.task(ignore_result=True)  # type: ignore[untyped-decorator]
def whoami(text: str) -> None:
    logger.info("I am %s", text)
    note("task", text=text, track_started=app.conf.task_track_started)


@app.task  # type: ignore[untyped-decorator]
def catches_signals() -> None:
    """Install signal handlers, like a task that wants to clean up when its process is terminated."""
    for _ in range(2):
        old = signal.signal(signal.SIGTERM, lambda signum, frame: None)
        signal.signal(signal.SIGTERM, old)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)


@control_command(args=[("n", int)], signature="[N=1]")  # type: ignore[untyped-decorator]
def add_to_n(state: Any, n: int = 1) -> dict[str, Any]:
    """Answer with n + 1."""
    return {"ok": [n + 1, state.app is app, state.hostname, state.consumer.hostname, sorted(state.tset([2, 1]))]}


@inspect_command(name="threads", alias="old_threads")  # type: ignore[untyped-decorator]
def count_threads(state: Any) -> dict[str, Any]:
    return {"threads": threading.active_count() > 0}


class Liveness(bootsteps.StartStopStep):  # type: ignore[misc]
    """A liveness step. Many projects have one that touches a file."""

    requires = ("celery.worker.components:Timer",)

    def start(self, worker: Any) -> None:
        self.calls = worker.timer.call_repeatedly(0.1, note, ("alive",), {"host": worker.hostname})

    def stop(self, worker: Any) -> None:
        self.calls.cancel()
        note("step stopped")


class OwnPrefetch(bootsteps.StartStopStep):  # type: ignore[misc]
    """A known workaround for Celery's worker on quorum queues. It also schedules a call on the event loop."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def start(self, c: Any) -> None:
        c.connection.default_channel.basic_qos(0, c.initial_prefetch_count, False)
        c.qos = QoS(partial(c.task_consumer.qos, apply_global=False), 1)
        c.controller.hub.call_later(0.01, note, "called by the hub")


class Receives(bootsteps.Step):  # type: ignore[misc]
    """A step that is never started and only connects a receiver, like django-structlog's."""

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        signals.task_success.connect(self.on_success)

    def on_success(self, **_: Any) -> None:
        note("success seen by a step")


class OtherMessages(bootsteps.ConsumerStep):  # type: ignore[misc]
    """Consumes non-task messages, as in Celery's documentation."""

    def get_consumers(self, channel: Any) -> list[Consumer]:
        queue = Queue(f"{os.environ['PROJECT_QUEUE']}.events")  # type: ignore[no-untyped-call]
        return [Consumer(channel, queues=[queue], callbacks=[self.take], accept=["json"])]  # type: ignore[no-untyped-call]

    def take(self, body: Any, message: Any) -> None:
        note("other message", body=body)
        message.ack()


class NeedsCelery(bootsteps.StartStopStep):  # type: ignore[misc]
    """Uses an attribute that only Celery's own worker has."""

    def start(self, worker: Any) -> None:
        worker.autoscaler.scale_up(1)


app.steps["worker"].update({Liveness, Receives})
app.steps["consumer"].update({OtherMessages, OwnPrefetch})
if "PROJECT_NEEDS_CELERY" in os.environ:
    app.steps["worker"].add(NeedsCelery)
