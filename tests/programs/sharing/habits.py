"""Habits of tasks. Each task's docstring has the finding that it must get, if any."""

import contextlib
import contextvars
import datetime
import functools
import os
import threading
import time
import types
import weakref

import requests
from celery import Celery, Task
from django.conf import settings
from django.utils.functional import SimpleLazyObject

app = Celery(fixups=())
if not settings.configured:
    settings.configure(SITE="main")
payments = types.ModuleType("payments")
payments.api_key = None
session = requests.Session()
local = threading.local()
variable = contextvars.ContextVar("tenant")
guard = threading.Lock()
tenant = language = client = connection = token = rates = region = last_run = last_duration = second_client = None
count = expires = 0
HEADERS, state, cache, small_cache, in_flight = {}, {"user": None}, {}, {}, {}
rows, stack, seen, pool = [], [], [], [object()]


def wait():
    time.sleep(0.002)


class Document:
    index = types.SimpleNamespace(name="live")


class Importer:
    options = {}  # noqa: RUF012

    def set_source(self, source):
        self.source = source

    def set_option(self, value):
        self.options["mode"] = value


class Using:
    def __init__(self, name):
        self.name = name

    def __enter__(self):
        self.usual = Document.index.name
        Document.index.name = self.name

    def __exit__(self, *exc_info):
        Document.index.name = self.usual


class PerContext:
    tenant = property(lambda self: variable.get(None), lambda self, value: variable.set(value))


def explode(*args):
    raise SystemExit("the watch has run the project's code")


def make_touchy():
    methods = dict.fromkeys(("__eq__", "__hash__", "__repr__", "__getattribute__", "__bool__", "__len__"), explode)
    metaclass = type("TouchyClass", (type,), methods)
    return metaclass("Touchy", (), methods)()


importer, per_context, touchy, lazy = Importer(), PerContext(), None, SimpleLazyObject(explode)


@functools.cache
def cached_importer():
    return Importer()


def own_session():
    if not hasattr(local, "session"):
        local.session = requests.Session()
    return local.session


def index_objects(document, name):
    usual = document.index.name
    if name:
        document.index.name = name
    wait()
    if name:
        document.index.name = usual


@contextlib.contextmanager
def speaking(name):
    global language
    language = name
    try:
        yield
    finally:
        language = None


def use_region(name):
    global region
    usual, region = region, name
    wait()
    region = usual


class WithClient(Task):
    _client = None

    @property
    def client(self):
        if self._client is None:
            self._client = requests.Session()
        return self._client


@app.task
def a_global(value):
    """overwrites tenant in each run"""
    global tenant
    tenant = value
    wait()


@app.task
def key_of_a_library(value):
    """overwrites payments.api_key in each run"""
    if payments.api_key != value:
        payments.api_key = value
    wait()


@app.task
def header(value):
    """overwrites session.headers['Authorization'] in each run"""
    session.headers["Authorization"] = value


@app.task
def several_headers(value):
    """overwrites session.headers[...] in each run"""
    headers = {"Customer": value, "Accept": "*/*"}
    session.headers.update(headers)


@app.task(base=WithClient, bind=True)
def header_of_a_cached_client(self, value):
    """overwrites self.client.headers['Authorization'] in each run"""
    self.client.headers["Authorization"] = value


@app.task
def alias_of_a_global(value):
    """overwrites headers['Authorization'] in each run"""
    headers = HEADERS
    headers["Authorization"] = value


@app.task
def swap_that_never_runs(value):
    """saves and restores document.index.name"""
    index_objects(Document, None)


@app.task
def swap_that_never_saves(value, name=None):
    """saves and restores document.index.name"""
    document = next(iter([Document]))
    if name:
        old_name = document.index.name
        document.index.name = name
    wait()
    if name:
        document.index.name = old_name


@app.task
def rare_swap_on_an_own_object(value, name=None):
    index = Document.index
    if name:
        index = types.SimpleNamespace(name=value)
        old_name = index.name
        index.name = name
        wait()
        index.name = old_name


@app.task
def second_user_of_a_helper(value):
    """saves and restores document.index.name"""
    index_objects(Document, value)


@app.task
def swap_in_a_context_manager(value):
    """saves and restores Document.index.name"""
    with Using(value):
        wait()


@app.task
def swap_of_a_setting(value):
    """saves and restores settings.SITE"""
    usual = getattr(settings, "SITE", None)
    settings.SITE = value
    settings.SITE = usual


@app.task
def swap_without_the_lock(value):
    """saves and restores region"""
    use_region(value)


@app.task
def set_and_reset(value):
    """sets language around a wait"""
    with speaking(value):
        wait()


@app.task
def singleton(value):
    """overwrites self.source in each run"""
    importer.set_source(value)


@app.task
def cached_singleton(value):
    """overwrites found.source in each run"""
    found = cached_importer()
    found.source = value


@app.task
def dictionary_of_a_class(value):
    """overwrites self.options['mode'] in each run"""
    Importer().set_option(value)


@app.task
def buffer(value):
    """fills and empties rows"""
    rows.append(value)
    wait()
    rows.clear()


@app.task
def push_and_pop(value):
    """fills and empties stack"""
    stack.append(value)
    wait()
    stack.pop()


@app.task
def opened_and_closed(value):
    """sets connection around a wait"""
    global connection
    if connection is None:
        connection = object()
    wait()
    connection = None


@app.task
def environment(value):
    """sets os.environ['PROFILE'] around a wait"""
    os.environ["PROFILE"] = value
    wait()
    del os.environ["PROFILE"]


@app.task
def objects_that_must_not_be_asked(value):
    """overwrites touchy.value in each run"""
    global touchy
    if touchy is None:
        touchy = make_touchy()
    touchy.value = make_touchy()
    touchy.lazy = lazy


@app.task
def early_return(value):
    """overwrites payments.account in each run"""
    if getattr(payments, "account", None) == value:
        return
    payments.account = value or payments.account


@app.task
def two_keys(value):
    """overwrites state['user'] in each run"""
    state.update({"kind": "customer", "user": value})


@app.task
def merged_with_a_timestamp(value):
    """overwrites state['context'] in each run"""
    state["context"] = {**state.get("context", {}), "user": value, "at": time.time()}


@app.task
def objects_are_freed_on_time(value):
    own = Importer()
    alive = weakref.ref(own)
    own.source = value
    del own
    assert alive() is None
    if time.time() > expires:
        alive = weakref.ref(state.setdefault("file", Importer()))
        state["file"] = Importer()
        assert alive() is None


@app.task
def lazy_client(value):
    global client, second_client
    if client is None:
        client = object()
    found = second_client
    if found is None:
        found = object()
        second_client = found


@app.task
def expiring_token(value):
    global token, expires
    if time.time() < expires:
        return
    token, expires = value, 0


@app.task
def same_setting_in_each_run(value):
    key = os.environ.get("NO_SUCH_KEY", "test").upper()
    payments.public_key = key
    for plugin in Document, Importer:
        plugin.label = plugin.__name__


@app.task
def counter(value):
    global count
    count += 1
    wait()
    count = count - 1
    state["runs"] = state.get("runs", 0) + 1
    seen.append(value)


@app.task
def caches(value):
    cache[value] = value
    if len(small_cache) > 1:
        small_cache.clear()
    in_flight[value] = True
    wait()
    del in_flight[value]
    small_cache[value] = value


@app.task
def borrower(value):
    borrowed = pool.pop()
    wait()
    pool.append(borrowed)


@app.task
def thread_locals(value):
    usual = per_context.tenant
    local.tenant = per_context.tenant = value
    own = own_session()
    own.headers["Authorization"] = value
    wait()
    local.tenant = None
    per_context.tenant = usual


@app.task
def own_objects(value):
    for _ in range(3):
        own = Importer()
        own.set_source(value)
        index_objects(types.SimpleNamespace(index=types.SimpleNamespace(name="own")), value)


@app.task
def timestamps(value):
    global last_run, last_duration
    began = time.monotonic()
    last_run = datetime.datetime.now(datetime.UTC).isoformat()
    wait()
    ended = time.monotonic()
    last_duration = ended - began


@app.task
def swap_under_a_lock(value):
    with guard:
        use_region(value)


@app.task(bind=True)
def attributes_of_self(self, value):
    self.customer = value
    self.rows = []
    self.rows.append(value)
    wait()
    self.rows.clear()
    self.customer = None


@app.task
def accepted(value):
    global rates
    rates = {"EUR": value}  # greenworker: shared


@app.task
def user_of_locals(value):
    parameters = locals()
    del parameters["value"]
    parameters["page"] = 1
    assert parameters == {"page": 1}
