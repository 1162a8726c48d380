"""A Celery project whose task makes one call with a client or an SDK, and returns what was observed of it."""

import asyncio
import logging
import os
import urllib.request
from contextlib import suppress

from celery import Celery

from greenworker.base.current import current_run
from greenworker.base.observations import CallEnded

app = Celery("callers", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def with_urllib(url, key):
    urllib.request.urlopen(urllib.request.Request(url, headers={"X-Api-Key": key}))


def with_requests(url, key):
    import requests

    requests.get(url, auth=("shop", key), headers={"Idempotency-Key": os.urandom(8).hex()})


def with_httpx(url, key):
    import httpx

    httpx.Client(headers={"Private-Token": key}).get(url)


async def with_async_httpx(url, key):
    import httpx

    async with httpx.AsyncClient(auth=("shop", key)) as client:
        await client.get(url)


def with_httpx2(url, key):
    import httpx2

    httpx2.get(url, headers={"api-key": key})


async def with_aiohttp(url, key):
    import aiohttp

    async with aiohttp.ClientSession(headers={"X-Shopify-Access-Token": key}, raise_for_status=True) as session:
        await session.get(url)


async def with_aiohttp_auth(url, key):
    import aiohttp

    async with aiohttp.ClientSession(auth=aiohttp.BasicAuth("shop", key)) as session:
        await session.get(url)


async def with_aiohttp_headers(url, key):
    import aiohttp

    async with aiohttp.ClientSession(headers={"X-Goog-Api-Key": os.urandom(8).hex()}) as session:
        await session.get(url, headers={"x-goog-api-key": key})


def with_openai(url, key):
    import openai

    openai.OpenAI(base_url=url, api_key=key, max_retries=0).models.list()


async def with_anthropic(url, key):
    import anthropic

    async with anthropic.AsyncAnthropic(base_url=url, api_key=key, max_retries=0) as client:
        await client.models.list()


def with_stripe(url, key):
    import stripe

    stripe.enable_telemetry = False
    stripe.StripeClient(key, base_addresses={"api": url}, max_network_retries=0).v1.customers.list()


def with_slack_sdk(url, key):
    import slack_sdk

    slack_sdk.WebClient(key, base_url=f"{url}/", retry_handlers=[]).auth_test()


def call(client, url, key):
    seen = []
    run_class = type(current_run())
    original = run_class.observe
    run_class.observe = lambda run, observation: seen.append(observation)
    with suppress(Exception):  # most clients raise for the status
        if pending := globals()[f"with_{client}"](url, key):
            asyncio.run(pending)
    run_class.observe = original
    return [each._asdict() for each in seen if isinstance(each, CallEnded)]


def log():
    logging.Logger(Celery).error("This logger's name is no text")


for body in call, log:
    for place in "green", "child":
        app.task(name=f"{place}.{body.__name__}")(body)
