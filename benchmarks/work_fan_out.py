"""The task that delivers a webhook, with the HTTP client that BENCH_CLIENT names. Only that client is imported.

A delivery that got status 200 counts as ended. Any other is noted, and not repeated.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Callable
from functools import cache
from typing import Any

from benchmarks.work import tally

CLIENT = os.environ["BENCH_CLIENT"]
TIMEOUT = float(os.environ["BENCH_TIMEOUT"])
BODY = {"event": "order.paid", "text": "x" * 500}
SLOTS = int(os.environ["BENCH_SLOTS"])
MAX_HOSTS = 1_000
CONNECTIONS_TO_A_HOST = SLOTS if os.environ["BENCH_HOSTS"] == "1" else 50


def make_post() -> Callable[[str], int]:
    """Return a function that posts to a URL, and returns the status."""
    if CLIENT == "urllib3.PoolManager":
        import urllib3

        pools = urllib3.PoolManager(MAX_HOSTS, maxsize=CONNECTIONS_TO_A_HOST, ssl_context=ssl.create_default_context())
        return lambda url: pools.request("POST", url, json=BODY, timeout=TIMEOUT, retries=False).status
    if CLIENT.startswith("httpx"):
        import httpx

        post = httpx.post
        if CLIENT == "httpx.Client()":
            post = httpx.Client().post
        elif CLIENT == "httpx.Client":
            post = httpx.Client(limits=httpx.Limits(max_connections=SLOTS, max_keepalive_connections=SLOTS)).post
    else:
        import requests

        post = requests.post
        if CLIENT == "requests.Session":
            session = requests.Session()
            session.mount("https://", requests.adapters.HTTPAdapter(MAX_HOSTS, CONNECTIONS_TO_A_HOST))
            post = session.post
    return lambda url: post(url, json=BODY, timeout=TIMEOUT).status_code


def deliver_blocking(url: str) -> None:
    try:
        status = post(url)
    except Exception:  # each client has its own errors for a broken host
        status = 0
    count(status)


async def deliver_async(url: str) -> None:
    try:
        async with session_of(asyncio.get_running_loop()).post(url, json=BODY) as response:
            await response.read()
            status = response.status
    except (aiohttp.ClientError, TimeoutError):  # a broken host
        status = 0
    count(status)


@cache
def session_of(loop: asyncio.AbstractEventLoop) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(TIMEOUT))


def count(status: int) -> None:
    if status == 200:
        tally.end()
    else:
        tally.note(status)


deliver: Callable[[str], Any]
if CLIENT == "aiohttp":
    import aiohttp

    deliver = deliver_async
else:
    post = make_post()
    deliver = deliver_blocking
