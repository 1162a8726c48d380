"""Boot steps written for Celery. STEPS_FOR selects Celery's or greenworker's App and base classes."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from kombu import Consumer, Queue

from tests.support.journal import note

if os.environ["STEPS_FOR"] == "celery":
    from celery import Celery, bootsteps

    app: Any = Celery("steps", broker=os.environ["STEPS_BROKER"])
    app.conf.update(task_default_queue="celery", broker_connection_retry_on_startup=True)
else:
    from greenworker import App, bootsteps

    app = App("steps")

FAILS_AT = {1, 3}  # the starts at which ``Shaky`` finds its server unavailable
starts = {"shaky": 0}


@app.task(name="steps.add")
def add(a: int, b: int) -> None:
    note(event="added", sum=a + b)


class Alive(bootsteps.StartStopStep):  # type: ignore[misc]
    """Records a heartbeat while the worker runs."""

    requires = {"celery.worker.components:Timer"}  # noqa: RUF012 - as in Celery's documentation

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        self.tref: Any = None

    def start(self, worker: Any) -> None:
        self.tref = worker.timer.call_repeatedly(0.1, self.tell, (worker,), priority=10)

    def tell(self, worker: Any) -> None:
        note(event="alive", host=worker.hostname)

    def stop(self, worker: Any) -> None:
        self.tref.cancel()
        note(event="stop", step="alive")


class Parcels(bootsteps.ConsumerStep):  # type: ignore[misc]
    """Consumes non-task messages."""

    def get_consumers(self, channel: Any) -> list[Any]:
        return [Consumer(channel, queues=[Queue("parcels")], callbacks=[self.take], accept=["json"])]  # type: ignore[no-untyped-call]

    def take(self, body: Any, message: Any) -> None:
        note(event="parcel", body=body, again=bool(message.delivery_info.get("redelivered")))
        if body == "bad" and not starts.get("bad"):
            starts["bad"] = 1
            raise ValueError("a bad parcel")
        message.ack()


class Letters(bootsteps.StartStopStep):  # type: ignore[misc]
    """Consumes non-task messages without ConsumerStep, as some libraries do."""

    requires = ("celery.worker.consumer:Connection",)

    def start(self, c: Any) -> None:
        channel = c.connection.channel()
        self.consumer = Consumer(channel, [Queue("letters")], callbacks=[self.take])  # type: ignore[no-untyped-call]
        self.consumer.consume()
        note(event="start", step="letters", host=c.hostname)

    def register_with_event_loop(self, c: Any, hub: Any) -> None:
        life = starts["shaky"]
        hub.call_repeatedly(0.05, lambda: note(event="tick", life=life))
        c.hub.call_soon(lambda: note(event="soon"))

    def take(self, body: Any, message: Any) -> None:
        note(event="letter", body=body)
        message.ack()

    def close(self, c: Any) -> None:
        note(event="close", step="letters")

    def stop(self, c: Any) -> None:
        note(event="stop", step="letters")


class Shaky(bootsteps.StartStopStep):  # type: ignore[misc]
    """Depends on a server that is sometimes unavailable when the step starts."""

    requires = (Letters,)

    def start(self, c: Any) -> None:
        starts["shaky"] += 1
        note(event="start", step="shaky", number=starts["shaky"])
        if starts["shaky"] in FAILS_AT:
            raise ConnectionResetError("the server is away")


class Patient(bootsteps.ConsumerStep):  # type: ignore[misc]
    """Uses the broker connection until it is cut or the file STEPS_CUT is removed."""

    requires = (Shaky,)

    def get_consumers(self, channel: Any) -> list[Any]:
        wanted = Path(os.environ["STEPS_CUT"])
        if wanted.exists():
            note(event="cut me")
        until = time.monotonic() + 20
        while wanted.exists():  # the Redis driver reconnects without raising
            assert time.monotonic() < until, "nobody has cut the connection"
            Queue("patience", channel=channel).declare()  # type: ignore[no-untyped-call]
            time.sleep(0.01)
        return []


app.steps["worker"].add(Alive)
app.steps["consumer"].update([Patient, Shaky, Letters, Parcels])
