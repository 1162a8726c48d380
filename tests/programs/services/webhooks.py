"""A Celery project that delivers webhooks with each HTTP client, and raises, retries or logs their errors."""

import asyncio
import logging
import os
import socket
import ssl
import urllib.request

import aiohttp
import httpx
import requests
import urllib3
from celery import Celery

app = Celery("webhooks", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
logger = logging.getLogger("webhooks")
CONTEXT = ssl.create_default_context()


class DeliveryError(Exception):
    pass


def with_requests(url, timeout):
    requests.get(url, timeout=timeout).raise_for_status()


def with_urllib3(url, timeout):
    with urllib3.PoolManager(timeout=timeout, ssl_context=CONTEXT) as pool:
        if pool.request("GET", url).status >= 400:
            raise DeliveryError(url)


def with_urllib(url, timeout):
    with urllib.request.urlopen(url, timeout=timeout, context=CONTEXT) as response:
        response.read()


def with_httpx(url, timeout):
    httpx.get(url, timeout=timeout, follow_redirects=True, verify=CONTEXT).raise_for_status()


async def with_async_httpx(url, timeout):
    async with httpx.AsyncClient(timeout=timeout, follow_redirects=True, verify=CONTEXT) as client:
        (await client.get(url)).raise_for_status()


async def with_aiohttp(url, timeout):
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout)) as session, session.get(url) as response:
        response.raise_for_status()
        await response.read()


def call(library, url, timeout):
    if pending := globals()[f"with_{library}"](url, timeout):
        asyncio.run(pending)


def deliver(self, url, how="raise", timeout=20):
    try:
        call(self.name.partition(".")[2], url, timeout)
    except Exception as exc:
        if how == "raise":
            raise
        if how == "log":
            logger.exception("Cannot deliver")
        elif not self.request.retries:
            raise self.retry(exc=exc, countdown=0) from None


for library in "requests", "urllib3", "urllib", "httpx", "async_httpx", "aiohttp":
    app.task(name=f"deliver.{library}", bind=True)(deliver)


@app.task(name="checked")
def checked(host):
    """Resolve the name first, as a guard against requests to internal hosts does."""
    socket.getaddrinfo(host, 443)


@app.task(name="broken")
def broken(*urls):
    """Fail for a reason of its own, whatever has become of the calls."""
    for url in urls:
        try:
            with_requests(url, 20)
        except requests.RequestException:
            pass
    raise KeyError("order")
