"""A Celery project whose tasks catch their errors. Each task exists green, and as ``child.NAME``."""

import asyncio
import logging
import os
import smtplib
import socket
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import redis
import requests
from celery import Celery

if dsn := os.environ.get("SINK_DSN"):
    import sentry_sdk

    sentry_sdk.init(dsn, traces_sample_rate=1.0, send_client_reports=False, server_name="test")

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.worker_concurrency = int(os.environ.get("WORKER_CONCURRENCY", "0")) or None
logger = logging.getLogger("shop")
logger.propagate = False
logger.addHandler(logging.NullHandler())


def with_urllib(url, timeout, proxy):
    handler = urllib.request.ProxyHandler({"http": proxy, "https": proxy} if proxy else {})
    try:
        return urllib.request.build_opener(handler).open(url, timeout=timeout).status
    except urllib.error.HTTPError as exc:
        return exc.code


def with_requests(url, timeout, proxy):
    return requests.get(url, timeout=timeout, proxies={"all": proxy}).status_code


def with_thread(*arguments):
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(with_requests, *arguments).result()


def with_httpx(url, timeout, proxy):
    import httpx  # after the worker has started

    return httpx.get(url, timeout=timeout, proxy=proxy, verify=False).status_code


async def with_async_httpx(url, timeout, proxy):
    import httpx

    async with httpx.AsyncClient(timeout=timeout, proxy=proxy, verify=False) as client:
        return (await client.get(url)).status_code


async def with_aiohttp(url, timeout, proxy):
    import aiohttp

    base, _, path = url.rpartition("/")
    async with aiohttp.ClientSession(base, timeout=aiohttp.ClientTimeout(timeout), raise_for_status=True) as session:
        try:
            return (await session.get(f"/{path}", proxy=proxy)).status
        except aiohttp.ClientResponseError as exc:
            return exc.status


def fetch(self, url, library="requests", timeout=20, proxy=None):
    try:
        status = globals()[f"with_{library}"](url, timeout, proxy)
        return asyncio.run(status) if asyncio.iscoroutine(status) else status
    except Exception as exc:
        return type(exc).__name__


def notify(self, host):
    return requests.post(f"http://{host}/", timeout=20).ok


def ask(self, host, token):
    return requests.post(f"http://{host}/", headers={"Authorization": f"Bearer {token}"}, timeout=20).ok


def stream(self, host, until):
    """Take until the file ``until`` exists to read an answer."""
    notify(self, host)
    while not Path(until).exists():
        time.sleep(0.05)


def sync(self, host):
    if not notify(self, host):
        raise self.retry(countdown=0.5, max_retries=3)
    return True


def mail(self, host):
    try:
        with smtplib.SMTP(host, local_hostname="localhost", timeout=20) as smtp:
            return not smtp.sendmail("shop@example.org", "customer@example.org", "Hello")
    except OSError:
        return False


def reindex(self):
    """Return whether the lock was free."""
    lock = redis.Redis.from_url(os.environ["BROKER"]).lock("secret-index", timeout=60, blocking_timeout=30)
    was_free = not lock.locked()
    with lock:
        time.sleep(0.3)
    return was_free


def refresh(self):
    """Return whether it has done its work. It leaves that to a run that is already at it."""
    lock = redis.Redis.from_url(os.environ["BROKER"]).lock("refresh", timeout=60, sleep=0.02, blocking_timeout=0.1)
    if not lock.acquire():
        return False
    time.sleep(2)
    lock.release()
    return True


def log_in(self, library, port, proxy=None):
    async def with_asyncssh():
        import asyncssh

        async with asyncssh.connect("127.0.0.1", port, known_hosts=None, client_keys=None, config=None):
            pass

    if library == "asyncssh":
        return asyncio.run(with_asyncssh())
    import paramiko

    with paramiko.Transport(paramiko.ProxyCommand(proxy) if proxy else ("127.0.0.1", port)) as transport:
        return transport.connect()


def swallow(self, how):
    time.sleep(0.05)
    if how == "log":
        logger.error("The partner is busy")
    elif how == "cancel":
        with socket.create_server(("127.0.0.1", 0)) as silent, suppress(TimeoutError):
            asyncio.run(asyncio.wait_for(with_aiohttp(f"http://127.0.0.1:{silent.getsockname()[1]}/", 20, None), 0.05))
    elif how == "retry":
        self.retry(countdown=3_600, throw=False)


def convert(self):
    subprocess.run([sys.executable, "-S", "-c", "import time; data = b'x' * (50 << 20); time.sleep(1)"], check=True)


ALIASES = {"newsletter": mail, "alert": notify, **{f"swallow_{how}": swallow for how in ("log", "retry", "cancel")}}
ALIASES["unindex"] = reindex
for name, body in (
    {each.__name__: each for each in (fetch, notify, ask, stream, sync, mail, reindex, refresh, log_in, convert)}
    | ALIASES
).items():
    for place in "green", "child":
        app.task(name=f"{place}.{name}", bind=True)(body)
