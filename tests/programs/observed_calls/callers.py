"""A Celery project whose task makes one call with a client or an SDK, and returns what was observed of it."""

import asyncio
import logging
import os
import urllib.request
from contextlib import suppress

from celery import Celery

from greenworker.base.current import current_run
from greenworker.base.observations import CallEnded

KEY = "test"

app = Celery("callers", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def with_urllib(url):
    urllib.request.urlopen(url)


def with_requests(url):
    import requests

    requests.get(url)


def with_httpx(url):
    import httpx

    httpx.Client().get(url)


async def with_async_httpx(url):
    import httpx

    async with httpx.AsyncClient() as client:
        await client.get(url)


def with_httpx2(url):
    import httpx2

    httpx2.get(url)


async def with_aiohttp(url):
    import aiohttp

    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.get(url)


def with_openai(url):
    import openai

    openai.OpenAI(base_url=url, api_key=KEY, max_retries=0).models.list()


async def with_anthropic(url):
    import anthropic

    async with anthropic.AsyncAnthropic(base_url=url, api_key=KEY, max_retries=0) as client:
        await client.models.list()


def with_stripe(url):
    import stripe

    stripe.enable_telemetry = False
    stripe.StripeClient(KEY, base_addresses={"api": url}, max_network_retries=0).v1.customers.list()


def with_slack_sdk(url):
    import slack_sdk

    slack_sdk.WebClient(KEY, base_url=f"{url}/", retry_handlers=[]).auth_test()


def call(client, url):
    seen = []
    run_class = type(current_run())
    original = run_class.observe
    run_class.observe = lambda run, observation: seen.append(observation)
    with suppress(Exception):  # most clients raise for the status
        if pending := globals()[f"with_{client}"](url):
            asyncio.run(pending)
    run_class.observe = original
    return [each._asdict() for each in seen if isinstance(each, CallEnded)]


def log():
    logging.Logger(Celery).error("This logger's name is no text")


for body in call, log:
    for place in "green", "child":
        app.task(name=f"{place}.{body.__name__}")(body)
