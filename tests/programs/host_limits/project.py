"""A Celery project whose tasks call a function of this module, in the worker's own process or in a child."""

import asyncio
import atexit
import importlib.util
import os
import queue
import signal
import smtplib
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.pool import ThreadPool

import aiohttp
import httpx
import requests
import urllib3
from celery import Celery, signals
from celery.utils.functional import memoize

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
EXECUTOR = ThreadPoolExecutor(2)
LOCK = threading.Lock()
KEPT = []
JOBS = queue.Queue()


def call(name, *args):
    return globals()[name](*args)


for prefix in "tests.", "tests.brief_", "tests.long_":
    app.task(name=f"{prefix}green", isolation="green")(call)
    app.task(name=f"{prefix}child", isolation="process")(call)


@app.task(name="tests.errback")
def errback(request, exc, traceback):
    get("requests", request.args[-1])


if importlib.util.find_spec("celery_batches"):

    @app.task(name="tests.batch", base=importlib.import_module("celery_batches").Batches, flush_every=2)
    def batch(calls):
        in_parallel("requests", calls[0].args[0], 6)


@signals.worker_ready.connect  # a pool of threads has no worker_process_init
@signals.worker_process_init.connect
def make_pool(**kwargs):
    pool = ThreadPool(6)
    KEPT.append(pool)
    for _ in range(6):
        pool.apply_async(serve_jobs)


def say_goodbye(**kwargs):
    if url := os.environ.get("GOODBYE_URL"):
        get("requests", url)


signals.worker_shutdown.connect(say_goodbye)
atexit.register(say_goodbye)


def get(client, url, timeout=20):
    match client:
        case "requests":
            return requests.get(url, timeout=timeout).text
        case "httpx" | "httpx2" | "niquests":
            return importlib.import_module(client).get(url, timeout=timeout).text
        case "geventhttpclient":
            with importlib.import_module(client).UserAgent(network_timeout=timeout) as agent:
                return agent.urlopen(url).content.decode()
        case "urllib3":
            return urllib3.PoolManager().request("GET", url, timeout=urllib3.Timeout(total=timeout)).data.decode()
    with urllib.request.urlopen(url, timeout=timeout) as response:
        return response.read().decode()


async def get_async(client, url, timeout):
    if client == "to_thread":
        return await asyncio.to_thread(get, "requests", url, timeout)
    if client == "aiohttp":
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout)) as session, session.get(url) as got:
            return await got.text()
    if client == "niquests-async":
        async with importlib.import_module("niquests").AsyncSession() as session:
            return (await session.get(url, timeout=timeout)).text
    async with httpx.AsyncClient(timeout=timeout, verify=False) as session:
        return (await session.get(url)).text


def in_parallel(client, url, count, timeout=20):
    async def gather():
        return await asyncio.gather(*(get_async(client, url, timeout) for _ in range(count)))

    if client in ("aiohttp", "httpx-async", "niquests-async", "to_thread"):
        return asyncio.run(gather())
    if client == "geventhttpclient":
        return importlib.import_module("gevent.pool").Group().map(partial(get, client, timeout=timeout), [url] * count)
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(partial(get, client, timeout=timeout), [url] * count))


def embed(url, count):
    """Fail if any call is refused."""
    with ThreadPoolExecutor(count) as threads:
        for response in threads.map(partial(requests.get, timeout=20), [url] * count):
            response.raise_for_status()


def fail(url):
    raise ValueError(url)


def memoized(url):
    return memoize()(get)("requests", url)


def in_threads_of_no_task(url, count):
    """Hand the calls to threads that know nothing of this task, as those of an exporter do."""
    for _ in range(count):
        JOBS.put(url)
    JOBS.join()


def serve_jobs():
    while url := JOBS.get():
        get("requests", url)
        JOBS.task_done()


def with_aiohttp(url, attempts):
    async def retry(request, handler):
        for _ in range(attempts - 1):
            await handler(request)
        return await handler(request)

    async def fetch():
        async with aiohttp.ClientSession(middlewares=[retry]) as session, session.get(url) as response:
            return await response.text()

    return asyncio.run(fetch())


def load(module):
    importlib.import_module(module)


def describe(module):
    return importlib.import_module(module).__version__


def copy(source, target, how="itself"):
    """Call ``target`` while the response of ``source`` is open."""
    with requests.get(source, stream=True, timeout=20) as response:
        time.sleep(1.5 if how == "late" else 0.3)  # until the other runs have theirs open
        if how in ("itself", "late"):
            answers = [get("httpx", target)]
        elif how == "new threads":
            answers = in_parallel("requests", target, 6)
        else:
            answers = [EXECUTOR.submit(get, "requests", target).result()]
        return [response.text, *answers]


def refresh_while_streaming(client, url):
    """Need the lock before reading on. Another run takes it meanwhile, and waits for its turn."""

    def refresh():
        time.sleep(1.0)
        return call_under_lock(url)

    async def stream():
        async with aiohttp.ClientSession() as session, session.get(url) as response:
            return [refresh(), await response.text()]

    if client == "aiohttp":
        return asyncio.run(stream())
    with requests.get(url, stream=True, timeout=20) as response:
        return [refresh(), response.text]


def call_under_lock(url):
    with LOCK:
        return get("requests", url)


def open_all_first(client, url, count):
    with ThreadPoolExecutor(count) as threads, httpx.Client(timeout=30) as session:
        if client == "requests":
            responses = list(threads.map(partial(requests.get, stream=True, timeout=30), [url] * count))
            return [each.text for each in responses]
        calls = [session.build_request("GET", url) for _ in range(count)]
        return [each.read().decode() for each in list(threads.map(partial(session.send, stream=True), calls))]


def keep_errors(url, count):
    with ThreadPoolExecutor(count) as threads:
        calls = [threads.submit(urllib.request.urlopen, url, timeout=20) for _ in range(count)]
    return [each.exception().code for each in calls]


def keep_broken_streams(url, count):
    with ThreadPoolExecutor(count) as threads, httpx.Client(timeout=20) as session:
        calls = [
            threads.submit(lambda: session.send(session.build_request("GET", url), stream=True).read())
            for _ in range(count)
        ]
        return {type(each.exception()).__name__ for each in calls}.pop()


def keep_gevent_responses(url, count, ending):
    """Return the seconds that the calls took. Nothing but ``ending`` ends their turns, since all is kept."""
    library = importlib.import_module("geventhttpclient")

    def fetch(_):
        client = library.HTTPClient.from_url(url)
        response = client.get(url)
        KEPT.extend([client, response])
        if ending:
            getattr(response, ending)()

    began = time.monotonic()
    importlib.import_module("gevent.pool").Group().map(fetch, range(count))
    return time.monotonic() - began


def get_from_blocking_pool(url):
    try:
        urllib3.PoolManager(block=True).request("GET", url)
    except Exception as exc:
        return type(exc).__name__


def leave_calling(url, count):
    for _ in range(count):
        threading.Thread(target=get, args=("requests", url)).start()
    time.sleep(0.3)


def start_executor(then_get=None):
    global EXECUTOR
    EXECUTOR = ThreadPoolExecutor(2)
    list(EXECUTOR.map(time.sleep, [0.1, 0.1]))
    return then_get and get("requests", then_get, timeout=30)


def leave_open(url, count):
    KEPT.extend(requests.get(url, stream=True, timeout=20) for _ in range(count))


def die_with_open_call(url):
    leave_open(url, 1)
    os.kill(os.getpid(), signal.SIGKILL)


def give_up(url):
    async def attempt():
        try:
            await asyncio.wait_for(get_async("aiohttp", url, 20), 0.3)
        except TimeoutError:
            return "gave up"

    return asyncio.run(attempt())


def mail(server, count):
    with smtplib.SMTP(server, timeout=20) as smtp:
        for _ in range(count):
            smtp.sendmail("shop@example.org", "customer@example.org", "Hello")
