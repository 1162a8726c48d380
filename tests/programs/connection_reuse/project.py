"""A Celery project whose tasks call a function of this module with an HTTP library, green or in a child."""

import importlib
import io
import os
import resource
import shutil
import socket
import ssl
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from unittest import mock

import httpx
import requests
import urllib3
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from greenworker.integrations.reuse import idle
from tests.support.polling import wait_until

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
URL = os.environ["URL"]
FOLDER = Path(os.environ["CERTIFICATES"])
AT_IMPORT = requests.post(URL, timeout=20).json()["connection"]
OPEN_RESPONSES = []
SESSION = requests.Session()
CLIENT = httpx.Client(limits=httpx.Limits(max_connections=2, max_keepalive_connections=2))
CLIENT.post(URL, timeout=20)  # as a check at startup does


def call(name, library=None, *args):
    if name not in {"sweepers", "limited"}:  # begin without the connections of earlier tests
        for entry in list(idle.idle_connections._entries):
            idle.idle_connections._expire(entry)
    return globals()[name](*([importlib.import_module(library)] if library else []), *args)


app.task(name="tests.green", isolation="green")(call)
app.task(name="tests.child", isolation="process")(call)


@app.task(name="tests.deliver", bind=True)
def deliver(task, library, customer):
    answer = post(importlib.import_module(library), f"/{customer}/slow", headers={"Authorization": customer})
    if customer.endswith("7") and not task.request.retries:
        raise task.retry(countdown=0)
    return answer["connection"], answer["headers"]["authorization"], os.getpid()


def post(client, path="/", timeout=20, **options):
    return client.post(URL + path, timeout=timeout, **options).json()


def connection(client, path="/", **options):
    return post(client, path, **options)["connection"]


def new_client(library, **options):
    return library.Session() if library is requests else library.Client(**options)


def one_after_another(library):
    first = post(library, headers={"Authorization": "Bearer first", "X-Customer": "first"})
    with new_client(library) as client:
        second = post(client)
    return [first, second, post(library)]


def after_doubtful_call(library, how):
    """Return the connections of the calls before and after it."""
    before = connection(library)
    if how == "unread":
        library.post(f"{URL}/unread", data={"token": "secret"}, timeout=20)
    elif how == "wrong length":
        post(library, data=io.StringIO("Zoë"))
    elif how == "close":
        post(library, headers={"Connection": "close"})
    else:
        for entry in idle.idle_connections._entries:  # as if it had been in use for that long
            for name in {"greenworker_opened_at", "greenworker_retires_at"} & vars(entry.connection).keys():
                vars(entry.connection)[name] -= idle.MAX_AGE
        post(library)
    return before, connection(library)


def under_keyword_wrapper(library):
    """As in OpenTelemetry's instrumentation of urllib3."""
    original = urllib3.HTTPConnectionPool.urlopen

    def urlopen(pool, *args, **kwargs):
        return original(pool, *args, **{**kwargs, "headers": dict(kwargs.get("headers") or {})})

    with mock.patch.object(urllib3.HTTPConnectionPool, "urlopen", urlopen):
        return [connection(library), connection(library)]


def close_client_with_open_response(library):
    with library.Client() as client:
        number = connection(client)
        OPEN_RESPONSES.append(client.send(client.build_request("POST", f"{URL}/half"), stream=True))
    return number


def in_turn(library):
    with ThreadPoolExecutor(2) as threads:
        opened = list(threads.map(lambda _: connection(library, "/slow"), range(2)))
    return opened, [connection(library) for _ in range(2)]


def verification_settings(library):
    def attempt(verify):
        try:
            return connection(library, verify=verify)
        except (OSError, getattr(library, "ConnectError", OSError)):
            return "refused"

    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/authority.pem"
        results = [attempt(True), attempt(False)]
        for name in "private", "other":
            shutil.copy(FOLDER / f"{name}.pem", path)
            results.append(attempt(path))
        other = str(FOLDER / "other.pem")
        with mock.patch.dict(os.environ, SSL_CERT_FILE=other, REQUESTS_CA_BUNDLE=other):
            return [*results, attempt(True)]


def with_client_certificate(library):
    files = str(FOLDER / "for-private.pem"), str(FOLDER / "server.key")
    if library is requests:
        return [connection(library), connection(library, cert=files), connection(library, cert=files)]
    context = ssl.create_default_context()
    context.load_cert_chain(*files)
    return [connection(library), connection(library, verify=context), connection(library, verify=context)]


def through_proxy(library):
    """Nothing listens there, so an answer would have come from the idle connection."""
    connection(library)
    with socket.socket() as unused, suppress(OSError, getattr(library, "TransportError", OSError)):
        unused.bind(("127.0.0.1", 0))
        proxy = f"http://127.0.0.1:{unused.getsockname()[1]}"
        with mock.patch.dict(os.environ, https_proxy=proxy, no_proxy="", NO_PROXY=""):
            return connection(library)
    return "refused"


def with_login(library):
    with new_client(library) as client:
        steps = [connection(client, headers={"Authorization": f"NTLM step{step}"}) for step in (1, 3)]
        steps.append(connection(client))
        beside = connection(library)
    return steps, [beside, connection(library), connection(library)]


def unfinished(library, how):
    before = connection(library)
    with suppress(OSError, ValueError, SoftTimeLimitExceeded, getattr(library, "TransportError", OSError)):
        if how == "timeout":
            post(library, "/half", timeout=(20, 0.05))
        elif how == "hints":
            post(library, "/hints", timeout=(20, 0.05))
        elif how == "limit":
            post(library, "/half")
        elif library is requests:
            library.post(f"{URL}/half", stream=True, timeout=20).raw.release_conn()
        else:
            with library.stream("POST", f"{URL}/half", timeout=20) as response:
                next(response.iter_raw())
    return before, post(library)


def after_server_has_closed(library, path, closed):
    before = connection(library, path)
    wait_until(Path(closed).exists)
    return before, connection(library)


def after_surplus(library):
    return [library.post(URL + path, timeout=20).status_code for path in ("/surplus", "/", "/surplus", "/")]


def dropped(library, path):
    connection(library)
    try:
        return post(library, path)
    except (OSError, getattr(library, "TransportError", OSError)):
        return "failed"


def chosen_by_project(library):
    """Return the idle connection, and those of clients that must not get it."""
    shared = connection(library)
    clients = [new_client(library) for _ in range(2)]
    if library is requests:
        clients[0].mount("https://", requests.adapters.HTTPAdapter())
        clients[1].get_adapter(URL).poolmanager.connection_pool_kw["source_address"] = ("127.0.0.1", 0)
    else:
        clients[0] = library.Client(transport=library.HTTPTransport())
        vars(clients[1]._transport._pool)["guarded"] = True
        clients.append(library.Client(limits=library.Limits(max_keepalive_connections=0)))
    own = [connection(client) for client in clients]
    with mock.patch("socket.getaddrinfo", mock.Mock(wraps=socket.getaddrinfo)):
        own.append(connection(library))
    if library is requests:
        original = urllib3.util.connection.create_connection
        with mock.patch("urllib3.util.connection.create_connection", mock.Mock(wraps=original)):
            own += [connection(library), connection(library)]
    for client in clients:
        client.close()
    return shared, own


def session_after_lull():
    before = connection(SESSION)
    time.sleep(idle.IDLE_TIMEOUT + 2 * idle.SWEEP_INTERVAL)
    return before, connection(requests), connection(SESSION)


def limited(path, pool_timeout):
    try:
        return connection(CLIENT, path, timeout=httpx.Timeout(20, pool=pool_timeout))
    except httpx.PoolTimeout as exc:
        return str(exc)


def limited_and_plain():
    return connection(httpx), connection(CLIENT)


def after_fork(library):
    before = connection(library)
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        os.write(writer, b"%d" % connection(library))
        os._exit(0)
    os.waitpid(pid, 0)
    in_fork = int(os.read(reader, 20))
    os.close(reader)
    os.close(writer)
    return before, in_fork, connection(library)


def burst(library, path, count, bound):
    """Return the connections of concurrent calls, and how many are idle afterwards if ``bound`` allows three."""
    value = 3 if bound == "MAX_IDLE" else resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 3
    with mock.patch.object(idle, bound, value), ThreadPoolExecutor(count) as threads:
        first = set(threads.map(lambda _: connection(library, path), range(count)))
        return sorted(first), len(idle.idle_connections._entries)


def sweepers():
    return sum(thread.name == "idle-connections" for thread in threading.enumerate())


def at_import():
    return AT_IMPORT
