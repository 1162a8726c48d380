"""Middleware that writes to the journal, and tasks for it: a greenworker App or, if BROKER is set, a Celery project.

Each task exists as ``tests.NAME.ISOLATION.PATH``. PATH is ``fast``, or ``hooked``, which needs Celery's tracer.
"""

import asyncio
import os
import time
from contextvars import ContextVar

from greenworker import TaskMiddleware
from tests.support.celery_compat.configurations import path_of
from tests.support.journal import note

TENANT = ContextVar("tenant", default=None)


def record(event, call, outcome=None):
    fields = {} if outcome is None else {"state": outcome.state, "value": outcome.value, "error": repr(outcome.error)}
    note(event=event, id=call.id, pid=os.getpid(), call=vars_of(call), **fields)


def vars_of(call):
    return {name: getattr(call, name) for name in ("name", "args", "kwargs", "headers", "queue", "retries")}


class Audit(TaskMiddleware):
    def before_task(self, call):
        TENANT.set(call.headers.get("tenant"))
        record("before", call)

    def after_task(self, call, outcome):
        record("after", call, outcome)

    def on_skipped(self, call, outcome):
        record("skipped", call, outcome)


class Broken(TaskMiddleware):
    """Misbehaves in every hook."""

    def before_task(self, call):
        record("inner before", call)
        call.kwargs.clear()
        call.name = "other"

    async def after_task(self, call, outcome):
        await asyncio.sleep(0)
        record("inner after", call, outcome)
        raise ValueError("no audit log")

    def on_skipped(self, call, outcome):
        raise SystemExit(3)


if "BROKER" in os.environ:
    from celery import Celery, Task

    app = Celery("audited", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
else:
    from greenworker import App, Task

    app = App("audited")
    app.add_middleware(Broken())


class Hooked(Task):
    def before_start(self, task_id, args, kwargs):
        pass


def add(self, a, b):
    note(event="body", id=self.request.id, pid=os.getpid(), tenant=TENANT.get(), path=path_of(self))
    return a + b


def retry_then_fail(self):
    if not self.request.retries:
        raise self.retry(exc=KeyError("first"), countdown=0)
    raise KeyError("second")


def hang(self):
    time.sleep(60)


def crash(self):
    os._exit(9)


for isolation in ("green", "process"):
    for path, base in (("fast", Task), ("hooked", Hooked)):
        for body in (add, retry_then_fail, hang, crash):
            name = f"tests.{body.__name__}.{isolation}.{path}"
            app.task(name=name, bind=True, base=base, isolation=isolation, acks_late=body is not crash)(body)
