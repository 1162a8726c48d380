"""Tasks that change an object inside a read-only container. A docstring names the place that must be found."""

import builtins
import time
from types import MappingProxyType

from celery import Celery

app = Celery("read_only")
FROZEN = builtins.frozendict(headers={})
PROXY = MappingProxyType({"headers": {}})


class Client:
    tenant = None


CLIENTS = frozenset({Client()})
RATES = builtins.frozendict({"EUR": 1.0})


@app.task
def in_a_frozendict(name):
    "read_only.FROZEN[...]['tenant']"
    FROZEN["headers"].update({"tenant": name})
    time.sleep(0.002)
    return FROZEN["headers"]["tenant"]


@app.task
def in_a_proxy(name):
    "read_only.PROXY[...]['headers']['tenant']"
    PROXY["headers"].update({"tenant": name})
    time.sleep(0.002)
    return PROXY["headers"]["tenant"]


@app.task
def in_a_frozenset(name):
    "read_only.CLIENTS[...].tenant"
    [client] = CLIENTS
    vars(client).update(tenant=name)
    time.sleep(0.002)
    return client.tenant


@app.task
def only_reads(name):
    time.sleep(0.002)
    return RATES["EUR"]
