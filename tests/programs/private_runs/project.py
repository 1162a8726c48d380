"""A Celery project whose tasks rely on having a process to themselves. Each waits until its batch overlaps."""

import asyncio
import contextlib
import contextvars
import io
import itertools
import logging
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celery import Celery, Task
from celery.signals import task_postrun
from celery.utils.log import get_task_logger

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
app.conf.include = os.environ["MODULES"].split()
logger = get_task_logger(__name__)
executor = ThreadPoolExecutor(1)
numbers = itertools.count()
variable = contextvars.ContextVar("client", default=None)
local = threading.local()


def wait_for(*names):
    deadline = time.monotonic() + 30
    while not all(Path(name).exists() for name in names):
        assert time.monotonic() < deadline, names
        time.sleep(0.01)


def meet(name, batch, step):
    Path(f"{name}-{step}").touch()
    wait_for(*(f"{each}-{step}" for each in batch))


def new_client():
    return f"{os.getpid()}-{next(numbers)}"


class Timed(Task):
    customer = "nobody"

    def before_start(self, task_id, args, kwargs):
        self.customer = args[0]

    def on_success(self, retval, task_id, args, kwargs):
        Path(f"{args[0]}-hook").write_text(self.customer)


@app.task(name="remembers", base=Timed, bind=True)
def remembers(self, name, batch):
    async def read():
        return self.customer

    meet(name, batch, "set")
    seen = [self.customer, asyncio.run(read()), executor.submit(lambda: self.customer).result()]
    thread = threading.Thread(target=lambda: seen.append(self.customer))
    thread.start()
    thread.join()
    del self.customer
    return [*seen, self.customer, type(self).customer]


@app.task(name="has_hook", base=Timed)
def has_hook(name, batch):
    meet(name, batch, "set")


@app.task(name="retries", bind=True)
def retries(self, name, batch):
    self.attempt = [name, self.request.retries]
    meet(name, batch, f"attempt-{self.request.retries}")
    if not self.request.retries:
        raise self.retry(countdown=0)
    return self.attempt


@app.task(name="caches", bind=True, client=None)
def caches(self, name, batch):
    if self.client is None:
        self.client = new_client()
    meet(name, batch, "cached")
    return self.client


class WithSession(Task):
    _session = None

    @property
    def session(self):
        if self._session is None:
            self._session = new_client()
        return self._session


@task_postrun.connect
def close_session(task, args, **_):
    if isinstance(task, WithSession):
        task._session = None
        Path(f"{args[0]}-closed").touch()


@app.task(name="has_session", base=WithSession, bind=True)
def has_session(self, name, batch):
    session = self.session
    meet(name, batch, "opened")
    return session if session == self.session else None


@app.task(name="keeps_client")
def keeps_client(name, batch):
    if variable.get() is None:
        variable.set(new_client())
    if not hasattr(local, "client"):
        local.client = variable.get()
    meet(name, batch, "connected")
    return [variable.get(), local.client]


@app.task(name="logs_to_file")
def logs_to_file(name, batch):
    handler = logging.FileHandler(f"{name}.log")
    logger.addHandler(handler)
    try:
        meet(name, batch, "added")
        logger.warning("%s begins", name)
        executor.submit(logger.warning, "%s in a thread", name).result()
        meet(name, batch, "logged")
    finally:
        logger.removeHandler(handler)
        handler.close()


@app.task(name="logs_without_file")
def logs_without_file(name, batch):
    meet(name, batch, "added")
    logger.warning("%s has no file", name)
    meet(name, batch, "logged")


@app.task(name="logs_lazily")
def logs_lazily(name, batch):
    audit = logging.getLogger("audit")
    if not audit.handlers:
        audit.addHandler(logging.FileHandler("audit.log"))
    audit.warning(name)
    meet(name, batch, "audited")


class Tee:
    def __init__(self, *streams):
        self.streams = streams

    def write(self, text):
        for stream in self.streams:
            stream.write(text)


@app.task(name="captures")
def captures(name, batch):
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as err:
        meet(name, batch, "redirected")
        print(name)
        print(name, "error", file=sys.stderr)
        with contextlib.redirect_stdout(Tee(sys.stdout, inner := io.StringIO())):
            print("both")
        with contextlib.redirect_stdout(None):
            print("silenced", flush=True)
        meet(name, batch, "printed")
    print(name, "is done")
    return [out.getvalue(), err.getvalue(), inner.getvalue()]


@app.task(name="stream_types")
def stream_types():
    return [type(sys.stdout).__name__, type(sys.stderr).__name__]
