"""The task that delivers a webhook, with the HTTP client that BENCH_CLIENT names. Only that client is imported.

A delivery that got status 200 counts as ended. Any other is noted, and not repeated.
"""

from __future__ import annotations

import asyncio
import json
import os
import ssl
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any
from urllib.parse import urlsplit, urlunsplit

from benchmarks.work import tally

CLIENT = os.environ["BENCH_CLIENT"]
TIMEOUT = float(os.environ["BENCH_TIMEOUT"])
BODY = {"event": "order.paid", "text": "x" * 500}
SLOTS = int(os.environ["BENCH_SLOTS"])
MAX_HOSTS = 1_000
CONNECTIONS_TO_A_HOST = SLOTS if os.environ["BENCH_HOSTS"] == "1" else 50


def make_post() -> Callable[[str], int]:
    """Return a function that posts to a URL, and returns the status."""
    if CLIENT == "geventhttpclient":
        return make_gevent_post()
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


def make_gevent_post() -> Callable[[str], int]:
    """The same for geventhttpclient, as docs/how-to/http-clients.md uses it."""
    from geventhttpclient import HTTPClient

    shared_context = cache(ssl.create_default_context)

    @lru_cache(MAX_HOSTS)
    def client_of(origin: str) -> HTTPClient:
        return HTTPClient.from_url(
            origin,
            concurrency=CONNECTIONS_TO_A_HOST,
            connection_timeout=TIMEOUT,
            network_timeout=TIMEOUT,
            ssl_context_factory=shared_context,
        )

    def post(url: str) -> int:
        parts = urlsplit(url)
        client = client_of(f"{parts.scheme}://{parts.netloc}")
        target = urlunsplit(("", "", parts.path, parts.query, ""))
        with client.post(target, json.dumps(BODY), {"Content-Type": "application/json"}) as response:
            response.read(65_536)
            return response.status_code

    return post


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
