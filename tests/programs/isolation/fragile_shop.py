"""More tasks for ``shop.py``, which work only with a process to themselves, or only seem to."""

import asyncio
import ftplib
import functools
import logging
import os
import smtplib
import threading
import time
import urllib.request

from shop import begin, task, wait_for_file

from tests.support.journal import note

IMPORTED_IN = os.getpid()
logger = logging.getLogger(__name__)
kept = []
in_progress = []


@functools.cache
def client(port, name):
    connection = ftplib.FTP(timeout=30)
    connection.connect("127.0.0.1", port)
    return connection


def ask(self, port):
    note(event="start", id=self.request.id, pid=os.getpid())
    reply = client(port, self.name).sendcmd(f"STAT {self.request.id}")
    if self.request.id not in reply:
        raise LookupError("the reply is for another task")
    return os.getpid()


@task
def raises(self, port):
    return ask(self, port)


@task
def warns(self, port):
    try:
        return ask(self, port)
    except Exception as exc:
        logger.warning("No status: %s", exc)


@task
def always_warns(self):
    time.sleep(0.3 if os.getpid() == IMPORTED_IN else 0.6)  # a child's first run is slower
    try:
        raise NotImplementedError
    except NotImplementedError:
        logger.warning("This source has no endpoints")
    return os.getpid()


@task(autoretry_for=(Exception,), default_retry_delay=0.1, max_retries=50)
def retries(self, port):
    return ask(self, port)


@task
def hangs(self):
    if in_progress:
        threading.Event().wait(600)
    in_progress.append(self)
    time.sleep(0.2)
    in_progress.pop()
    return os.getpid()


@task
def has_bug(self):
    note(event="start", id=self.request.id, pid=os.getpid())
    raise KeyError("price")


@task
def checks_input(self, gate):
    if gate is None:
        raise ValueError("bad input")
    begin(self)
    wait_for_file(gate)


@task
def awaits_foreign_future(self, fails):
    async def wait(future):
        await future

    if fails:
        with asyncio.Runner() as other:
            asyncio.run(wait(other.get_loop().create_future()))
    return os.getpid()


@task
def is_refused(self, port):
    note(event="start", id=self.request.id, pid=os.getpid())
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}", timeout=30)


@task
def mails_nobody(self):
    note(event="start", id=self.request.id, pid=os.getpid())
    raise smtplib.SMTPDataError(550, b"No such user")


@functools.cache
def model():
    return b"x" * 120 * 2**20


@task(isolation="process")
def predicts(self):
    time.sleep(0.2)
    return len(model()) and os.getpid()


def allocate(mebibytes):
    """Yield in between, so that this does not count as blocking."""
    return [time.sleep(0.001) or b"x" * 2**20 for _ in range(mebibytes)]


@task
def leaks(self, mebibytes):
    kept.append(allocate(mebibytes))
    return os.getpid()


@task(isolation="green")
def leaks_green(self, mebibytes):
    kept.append(allocate(mebibytes))


@task
def borrows(self, mebibytes):
    data = allocate(mebibytes)
    time.sleep(0.5)
    return len(data) and os.getpid()


@task(max_retries=None)
def polls(self, times):
    if self.request.retries < times:
        raise self.retry(countdown=0)


@task(max_retries=None)
def retries_quietly(self, times):
    try:
        return 1 / (self.request.retries >= times)
    except ZeroDivisionError:
        raise self.retry(countdown=0) from None
