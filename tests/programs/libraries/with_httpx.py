"""Checks a shared client of httpx or httpx2 against a KeepAliveServer that holds the requests for ``path``."""

import importlib
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import greenlet

library = importlib.import_module(sys.argv[1])
url, path, authority, count = sys.argv[2:]
client = library.Client(verify=ssl.create_default_context(cafile=authority), timeout=library.Timeout(60, pool=0.01))
with ThreadPoolExecutor(int(count)) as threads:
    responses = list(threads.map(client.post, [url + path] * int(count)))
assert len({response.json()["connection"] for response in responses}) == int(count)

client.post(url)
[*_, connection] = client._transport._pool.connections
switches = []
greenlet.settrace(lambda event, arguments: switches.append(threading.current_thread()))
assert not connection.has_expired()
greenlet.settrace(None)
assert not switches

chosen = library.Client(limits=library.Limits(max_connections=100, max_keepalive_connections=20))
assert chosen._transport._pool._max_connections == library.AsyncClient()._transport._pool._max_connections == 100
