"""More tasks for ``shop.py``, which work only with a process to themselves, or only seem to."""

import asyncio
import ftplib
import functools
import logging
import os
import smtplib
import urllib.request

from shop import task

logger = logging.getLogger(__name__)


@functools.cache
def client(port, name):
    connection = ftplib.FTP(timeout=30)
    connection.connect("127.0.0.1", port)
    return connection


def ask(self, port):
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
def has_bug(self):
    raise KeyError("price")


@task
def awaits_foreign_future(self):
    async def wait(future):
        await future

    with asyncio.Runner() as other:
        asyncio.run(wait(other.get_loop().create_future()))


@task
def is_refused(self, port):
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}", timeout=30)


@task
def mails_nobody(self):
    raise smtplib.SMTPDataError(550, b"No such user")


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
