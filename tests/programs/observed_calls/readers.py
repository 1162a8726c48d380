"""A Celery project whose task reads a streamed answer with a client or an SDK, and tells the test how far it is."""

import asyncio
import gc
import os
import sys
import urllib.request

import redis
from celery import Celery

from benchmarks.profiling import avoid_profiler_crash

app = Celery("readers", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
steps = redis.Redis.from_url(os.environ["BACKEND"], socket_timeout=90)
PROMPT = {"model": "any", "max_tokens": 9, "messages": []}


class Reading:
    """Handles the chunks as ``ending`` says."""

    def __init__(self, ending):
        self.ending = ending
        self.timeout = 1.0 if ending == "stall" else 60.0
        self.has_begun = False
        self.kept = None

    def is_enough(self):
        if not self.has_begun:
            self.has_begun = True
            steps.rpush("steps", "reading")
        if self.ending == "raise":
            raise TimeoutError("of the task's own")
        return self.ending == "close"

    def read(self, chunks):
        for _ in chunks:
            if self.is_enough():
                break

    async def read_async(self, chunks):
        async for _ in chunks:
            if self.is_enough():
                break


def with_urllib(url, reading):
    with urllib.request.urlopen(url, timeout=reading.timeout) as response:
        reading.read(iter(lambda: response.read(8), b""))


def with_requests(url, reading):
    import requests

    reading.read(requests.get(url, stream=True, timeout=reading.timeout).iter_content(8))


def with_requests_block(url, reading):
    import requests

    with requests.get(url, stream=True, timeout=reading.timeout) as response:
        reading.kept = response.iter_content(8)
        reading.read(reading.kept)


def with_httpx(url, reading):
    import httpx

    with httpx.stream("GET", url, timeout=reading.timeout) as response:
        reading.read(response.iter_lines())


async def with_async_httpx(url, reading):
    import httpx

    async with httpx.AsyncClient(timeout=reading.timeout) as client, client.stream("GET", url) as response:
        await reading.read_async(response.aiter_lines())


def with_httpx2(url, reading):
    import httpx2

    with httpx2.stream("GET", url, timeout=reading.timeout) as response:
        reading.read(response.iter_lines())


async def with_aiohttp(url, reading, limit="sock_read"):
    import aiohttp

    timeout = aiohttp.ClientTimeout(**{limit: reading.timeout})
    async with aiohttp.ClientSession(timeout=timeout) as session, session.get(url) as response:
        await reading.read_async(response.content)


async def with_aiohttp_total(url, reading):
    await with_aiohttp(url, reading, "total")


def with_openai(url, reading):
    import openai

    client = openai.OpenAI(base_url=url, api_key="key", timeout=reading.timeout)
    with client, client.chat.completions.create(**PROMPT, stream=True) as stream:
        reading.read(stream)


async def with_async_openai(url, reading):
    import openai

    client = openai.AsyncOpenAI(base_url=url, api_key="key", timeout=reading.timeout)
    async with client, await client.chat.completions.create(**PROMPT, stream=True) as stream:
        await reading.read_async(stream)


def with_anthropic(url, reading):
    import anthropic

    client = anthropic.Anthropic(base_url=url, api_key="key", timeout=reading.timeout)
    with client, client.messages.stream(**PROMPT) as stream:
        reading.read(stream)


async def with_async_anthropic(url, reading):
    import anthropic

    client = anthropic.AsyncAnthropic(base_url=url, api_key="key", timeout=reading.timeout)
    async with client, client.messages.stream(**PROMPT) as stream:
        await reading.read_async(stream)


def read(client, url, ending):
    """Go on running until the test says, since the end of the run would end the call anyway."""
    error = ""
    try:
        if pending := globals()[f"with_{client}"](url, Reading(ending)):
            asyncio.run(pending)
    except Exception as exc:
        error = repr(exc)
    steps.rpush("steps", "done")
    steps.blpop("leave", 60)
    return error


async def read_async(client, url, ending):
    error = ""
    try:
        await globals()[f"with_{client}"](url, Reading(ending))
    except Exception as exc:
        error = repr(exc)
    steps.rpush("steps", "done")
    steps.blpop("leave", 60)
    return error


def abandon(url):
    import aiohttp
    import httpx
    import requests

    async def get():
        async with aiohttp.ClientSession() as session:
            return await session.get(url)

    with httpx.Client() as client:
        unread = [requests.get(url, stream=True), client.send(client.build_request("GET", url), stream=True)]
        unread += [asyncio.run(get()), unread]  # the cycle makes them outlive the run


def count_calls():
    gc.collect()
    return sum(type(each).__name__ == "OpenCall" for each in gc.get_objects())


def count_hooks(client, url):
    """Return how many functions of the observers a call runs."""
    files = []
    avoid_profiler_crash()
    sys.setprofile(lambda frame, *event: files.append(frame.f_code.co_filename))
    try:
        if pending := globals()[f"with_{client}"](url, Reading("finish")):
            asyncio.run(pending)
    finally:
        sys.setprofile(None)
    return sum("/integrations/calls/" in each for each in files)


for body in read, read_async, abandon, count_calls, count_hooks:
    for place in "green", "child":
        app.task(name=f"{place}.{body.__name__}")(body)
