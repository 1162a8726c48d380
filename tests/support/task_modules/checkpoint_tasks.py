"""Tasks that store checkpoints. The long ones run until the file ``finish`` exists."""

import asyncio
import contextlib
import os
import time
from pathlib import Path

from greenworker import App, Task
from tests.support.journal import note

app = App("checkpoints", set_as_current=False)

if "WITH_DJANGO" in os.environ:
    import django
    from django.conf import settings
    from django.db import connections, transaction

    ALIASES = ("default", "other", "unused")
    settings.configure(DATABASES={name: {"ENGINE": "django.db.backends.sqlite3", "NAME": name} for name in ALIASES})
    django.setup()


class Watched(Task):
    def after_return(self, status, *rest):
        note(event=status)


def steps(task):
    request = task.request
    step = request.checkpoint or 0
    note(event="begin", step=step, queue=request.queue, **request.delivery_info)
    while not Path("finish").exists():
        note(step=step)
        step += 1
        yield step
        time.sleep(0.02)


def walk(self):
    for step in steps(self):
        with contextlib.suppress(Exception):
            self.checkpoint(step)
    return "done"


async def walk_async(self):
    async def save(step):
        self.checkpoint(step)

    for step in steps(self):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(save(step))
    return "done"


async def walk_in_thread(self):
    for step in steps(self):
        await asyncio.to_thread(self.checkpoint, step)
    return "done"


def walk_and_swallow(self):
    with contextlib.suppress(BaseException):
        return walk(self)
    return "unfinished"


OPTIONS = {"bind": True, "base": Watched, "autoretry_for": (BaseException,)}
app.task(name="tests.walk", **OPTIONS)(walk)
app.task(name="tests.child", isolation="process", **OPTIONS)(walk)
app.task(name="tests.early", acks_late=False, **OPTIONS)(walk)
app.task(name="tests.async", **OPTIONS)(walk_async)
app.task(name="tests.thread", **OPTIONS)(walk_in_thread)
app.task(name="tests.swallow", **OPTIONS)(walk_and_swallow)


@app.task(name="tests.callback")
def callback(value):
    note(event="callback")
    return value


@app.task(name="tests.stumble", bind=True, autoretry_for=(OSError,), max_retries=1, default_retry_delay=0)
def stumble(self, runs):
    seen = self.request.checkpoint or []
    self.checkpoint([*seen, self.request.retries])
    note(seen=seen)
    if len(seen) + 1 < runs:
        raise OSError("stumbled")
    return self.request.checkpoint


@app.task(name="tests.replaced", bind=True)
def replaced(self):
    self.checkpoint(["another task's"])
    return self.replace(stumble.s(1))


@app.task(name="tests.transactions", bind=True)
def transactions(self):
    if self.request.checkpoint is not None:
        return self.request.checkpoint
    note(autocommit=connections["unused"].autocommit)
    while not app.is_shutting_down():
        time.sleep(0.02)
    seen = []
    with transaction.atomic():
        with transaction.atomic("other"):
            self.checkpoint("committed")
        with transaction.atomic():
            self.checkpoint("rolled back")
            transaction.set_rollback(True)
        seen.append(self.request.checkpoint)
    seen.append(self.request.checkpoint)
    self.checkpoint(seen)
    return "not stopped"


@app.task(name="tests.manual_transaction", bind=True)
def manual_transaction(self):
    transaction.set_autocommit(False)
    self.checkpoint(1)
