"""A Celery project whose tasks catch their errors. Each task exists green, and as ``child.NAME``."""

import asyncio
import os
import smtplib
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import requests
from celery import Celery

if dsn := os.environ.get("SINK_DSN"):
    import sentry_sdk

    sentry_sdk.init(dsn, traces_sample_rate=1.0, send_client_reports=False, server_name="test")

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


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


def mail(self, host):
    try:
        with smtplib.SMTP(host, local_hostname="localhost", timeout=20) as smtp:
            return not smtp.sendmail("shop@example.org", "customer@example.org", "Hello")
    except OSError:
        return False


for name, body in {"fetch": fetch, "notify": notify, "alert": notify, "report": notify, "mail": mail}.items():
    for place in "green", "child":
        app.task(name=f"{place}.{name}", bind=True)(body)
