"""A Celery project that was written for prefork: it sets up state at startup, and its tasks change shared state."""

import contextvars
import decimal
import json
import os
import socket
import subprocess
import threading
from pathlib import Path

import django
import sentry_sdk
from celery import Celery, signals
from django.conf import settings
from django.core.cache import cache
from django.urls import get_script_prefix
from django.utils import timezone, translation
from kombu.serialization import register

BROKER = os.environ["BROKER"]
settings.configure(
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": BROKER}},
    FORCE_SCRIPT_NAME="/shop/",
)
django.setup()
app = Celery("project", broker=BROKER, backend=BROKER)
decimal.getcontext().rounding = decimal.ROUND_HALF_UP


def with_sets(value):
    return set(value["set"]) if "set" in value else value


register(
    "json",
    lambda value: json.dumps(value, default=lambda each: {"set": sorted(each)} if type(each) is set else str(each)),
    lambda text: json.loads(text, object_hook=with_sets),
    "application/json",
)


class Reconnecting(threading.local):
    def __init__(self):
        self.connection = socket.socket()


class Registry:
    local = threading.local()


tenant = contextvars.ContextVar("tenant")
session = contextvars.ContextVar("session")
local = threading.local()
reconnecting = Reconnecting()


@signals.worker_process_init.connect
def set_up(**_):
    tenant.set("acme")
    sentry_sdk.set_tag("region", "eu")
    session.set(socket.socket())
    local.region, local.seen, local.connection = "eu", ["start"], socket.socket()
    Registry.local.shard = 7
    timezone.activate("Asia/Tokyo")
    translation.activate("de")


@app.task(name="look")
def look():
    return [
        str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))),
        *(tenant.get(None), local.region, local.seen, Registry.local.shard),
        *(timezone.get_current_timezone_name(), translation.get_language(), get_script_prefix()),
        sentry_sdk.get_isolation_scope().apply_to_event({}, {}).get("tags"),
    ]


@app.task(name="meddle")
def meddle():
    decimal.getcontext().rounding = decimal.ROUND_DOWN
    tenant.set("other")
    sentry_sdk.set_tag("region", "us")
    local.region = "us"
    local.seen.append("meddled")


@app.task(name="connections")
def connections():
    return [hasattr(local, "connection"), session.get(None) is not None]


@app.task(name="cached")
def cached():
    cache.set("key", 1)
    return cache._cache.get_client().client_id()


@app.task(name="codec")
def codec(value):
    return [type(value).__name__, {3, 4}]


@app.task(name="note")
def note(value, name):
    Path(f"{name}-{value}").touch()
    return value + 1


@app.task(name="links", bind=True)
def links(self, name):
    self.request.callbacks = [note.s(f"{name}-first"), note.s(f"{name}-second")]
    self.request.chain = [note.s(f"{name}-last"), note.s(f"{name}-next")]
    return 1


@app.task(name="ignored", ignore_result=True)
def ignored():
    return 1


@app.task(name="spawns")
def spawns(name, **options):
    with subprocess.Popen(f"sleep 50 & echo $$ $! > {name}.tmp; mv {name}.tmp {name}; wait", shell=True, **options):
        pass


@app.task(name="leaves")
def leaves():
    return subprocess.Popen(["sleep", "50"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).pid
