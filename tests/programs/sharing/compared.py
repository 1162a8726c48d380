"""Habits that only an examination can judge. Each task's docstring has the place that it must report, if any."""

import array
import asyncio
import collections
import contextlib
import contextvars
import dataclasses
import functools
import io
import itertools
import locale
import logging
import os
import queue
import random
import socket
import sqlite3
import subprocess
import tempfile
import threading
import types
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import sleep
from unittest import mock
from xml.etree import ElementTree

from celery import Celery, shared_task
from django.dispatch import Signal

app = Celery(fixups=())


@dataclasses.dataclass(slots=True)
class Slotted:
    customer: int = 0


class Only:
    instance = None

    def __new__(cls, customer):
        cls.instance = cls.instance or super().__new__(cls)
        return cls.instance

    def __init__(self, customer):
        self.owner = customer


def make_setter():
    current = None

    def set_current(value):
        nonlocal current
        current = value

    return set_current


@functools.lru_cache(maxsize=2)
def options(name):
    return {"name": name}


def receiver(**_):
    pass


def wait():
    sleep(0.001)


slotted, remember, saved = Slotted(), make_setter(), Signal()
saved.connect(receiver)
service = types.SimpleNamespace(total=0, key="", mode="", account=0, running=0, calls=0, level="", site="")
logger = logging.getLogger("compared")
logger.addHandler(logging.StreamHandler(io.StringIO()))
logger.propagate = False
text, pending, recent = io.StringIO(), collections.deque(), collections.deque(maxlen=2)
by_address, rates, tokens, counts, running = {}, {}, {}, collections.Counter(), set()
context = contextvars.ContextVar("context", default={})  # noqa: B039
local, guard, numbers = threading.local(), threading.Lock(), itertools.count()
cursor = sqlite3.connect(":memory:").cursor()
line, other_end = socket.socketpair()
datagrams, collector = socket.socketpair(type=socket.SOCK_DGRAM)
pool = queue.Queue()
pool.put(sqlite3.connect(":memory:"))
features, envelope = array.array("d", [0.0]), ElementTree.fromstring("<a><b/></a>")
converter = type("Markdown", (), {"__module__": "markdown.core"})()  # stands in for the library's
executor = ThreadPoolExecutor(1)


@app.task
def rising_id_in_a_slot(n):
    """compared.slotted.customer"""
    for name in ["customer"]:
        setattr(slotted, name, n)


@app.task
def closure(n):
    """compared.remember.current"""
    remember(n)


@shared_task
def default_argument(n, headers={}):  # noqa: B006
    """type(self).run[...].defaults[...]['customer']"""
    headers["customer"] = n


@app.task
def cached_dictionary(n):
    """compared.options[...]['customer']"""
    options("csv")["customer"] = n


@app.task
def default_of_a_context_variable(n):
    """compared.context[...]['customer']"""
    context.get()["customer"] = n


@app.task
def key_that_is_data(n):
    """compared.by_address[...]"""
    key = "terces"[::-1]
    by_address[key] = f"secret {n}"


@app.task
def running_total(n):
    """compared.service.total"""
    service.total = 0
    wait()
    service.total += n


@app.task
def text_buffer(n):
    """compared.text"""
    text.seek(0)
    text.write(str(n))


@app.task
def queue_around_a_subprocess(n):
    """compared.pending"""
    pending.append(n)
    subprocess.run(["true"], check=True)
    pending.popleft()


@app.task
def patch_around_a_query(n):
    """compared.service.site"""
    with mock.patch.multiple(service, site="other"), contextlib.closing(sqlite3.connect(":memory:")) as own:
        own.execute("select 1")


@app.task
def muted_signal_around_a_coroutine(n):
    """compared.saved.receivers"""
    saved.disconnect(receiver)
    asyncio.run(asyncio.sleep(0.001))
    saved.connect(receiver)


@app.task
def log_level(n):
    """compared.logger.level"""
    logger.setLevel(logging.DEBUG)
    wait()
    logger.setLevel(logging.INFO)


@app.task
def open_cursor(n):
    """compared.cursor"""
    cursor.execute("select 1")


@app.task
def open_socket(n):
    """compared.line"""
    line.sendall(b"x")


@app.task
def file_of_the_process(n):
    """open()"""
    Path(f"secret-{os.getpid()}").write_text(str(n))


@app.task
def seeded(n):
    """random.seed()"""
    random.seed(n)


@app.task
def working_directory(n):
    """chdir()"""
    os.chdir(os.curdir)


@app.task
def environment_through_a_library(n):
    """os.environ['ftp_proxy']"""
    with mock.patch.dict(os.environ, ftp_proxy="secret"):
        pass


@app.task
def environment_that_is_set_up_once(n):
    os.environ.update(dict.fromkeys(["OMP_NUM_THREADS"], "7"))


@app.task
def default_timeout(n):
    """getdefaulttimeout()"""
    socket.setdefaulttimeout(100 + n)


@app.task
def locale_in_a_burst(n):
    """setlocale()"""
    locale.setlocale(locale.LC_TIME, "C")


@app.task
def umask_around_a_file(n):
    """umask()"""
    mask = os.umask(0o077)
    Path(uuid.uuid4().hex).touch()
    os.umask(mask)


@app.task
def umask_that_is_changed_after_reading(n):
    """umask()"""
    mask = os.umask(0)
    os.umask(mask)
    os.umask(mask | 0o002)


@app.task
def umask_that_is_not_restored(n):
    """umask()"""
    mask = os.umask(0)
    os.umask(mask | 0o002)


@app.task
def umask_that_is_only_read(n):
    mask = os.umask(0o022)  # there is no other way
    os.umask(mask)
    wait()


@app.task
def key_in_a_burst(n):
    """service.key"""
    key = {7: "secret"}[n]
    service.key = key


@app.task
def choice_in_a_burst(n):
    """service.mode"""
    if n:
        service.mode = "live"
    else:
        service.mode = "test"


@app.task
def switch_in_a_burst(n):
    """service.account"""
    if service.account != n:
        service.account = n


@app.task
def singleton(n):
    """compared.Only.instance.owner"""
    Only(n)


@app.task
def row_of_numbers(n):
    """compared.features"""
    features[0] = n


@app.task
def parsed_document(n):
    """compared.envelope[...]"""
    envelope.find("b").text = str(n)


@app.task
def patch_in_a_rare_branch(n):
    """patch.object()"""
    if n > 100:
        mock.patch.object(service, "site", "other").start()


@app.task
def scratch_data_that_is_read_later(n):
    """compared.converter.meta"""
    vars(converter)["META".lower()] = [n]
    return converter.meta


@app.task
def scratch_data(n):
    vars(converter)["senil"[::-1]] = [n]


@app.task
def gauges_and_counters(n):
    service.running += 1
    running.add(n)
    wait()
    running.discard(n)
    service.running -= 1
    service.calls = service.calls + n
    counts["runs"] += 1
    counts.update(["calls"])
    recent.append(next(numbers))


@app.task
def bounded_cache(n):
    options(n)


@app.task
def pooled_connection(n):
    connection = pool.get()
    connection.execute("select 1")
    pool.put(connection)


@app.task
def connection_of_the_thread(n):
    if not hasattr(local, "connection"):
        local.connection = sqlite3.connect(":memory:")
    local.connection.execute("select 1")


@app.task
def connection_under_a_lock(n):
    """compared.guard"""
    with guard:
        cursor.execute("select 1")


@app.task
def statistics_and_logs(n):
    datagrams.send(b"x")
    collector.recv(1)
    logger.warning("customer %s", n)
    executor.submit(wait).result()


@app.task
def own_output(n):
    handler = logging.StreamHandler(io.StringIO())
    logger.addHandler(handler)
    with contextlib.redirect_stdout(io.StringIO()):
        wait()
    logger.removeHandler(handler)


@app.task
def own_files_in_a_burst(n):
    Path(uuid.uuid4().hex).write_text("x")
    with tempfile.NamedTemporaryFile("w") as file, tempfile.TemporaryFile() as other:
        file.write(str(random.Random(n).random()))
        other.write(b"x")


@app.task
def cleared_by_a_comment(n):
    rates.update(dict.fromkeys(["EUR"], str(n)))  # greenworker: shared
    line.sendall(b"x")  # greenworker: shared


@app.task
def cleared_by_the_setting(n):
    service.level = str(n)
    tokens.update(dict.fromkeys(["access"], str(n)))


@app.task
def refreshed_once(n):
    if n == 3:
        remember("refreshed")


@app.task
def long_computation(n):
    for _ in range(400_000):
        receiver()


class FeedManager:
    def get_or_create(self, url, defaults={}):  # noqa: B006
        defaults.update({"url": url})
        wait()
        return dict(defaults)


class Feed:
    objects = FeedManager()


@app.task
def default_argument_of_a_method(n):
    "compared.FeedManager.get_or_create.defaults[...]['url']"
    Feed.objects.get_or_create(f"https://feeds.example/{n}")


class Journal:
    def note(self, entry, latest={}):  # greenworker: shared  # noqa: B006
        latest.update({"entry": entry})
        wait()


@app.task
def accepted_default_argument(n):
    Journal().note(f"entry {n}")
