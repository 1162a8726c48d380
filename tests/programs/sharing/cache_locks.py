"""Tasks that use Django's caches. Each task's docstring has the place that it must report, if any."""

import asyncio
import functools
import threading
import time

from celery import Celery
from django.conf import settings
from django.core.cache import cache, caches

settings.configure(
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        "files": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": "cache"},
    }
)
app = Celery(fixups=())
guard = threading.Lock()
cache.set("running", 0, None)


def wait():
    time.sleep(0.001)


def singleton(body):
    """Stands in for a library's decorator."""
    scope = {"__name__": "library", "cache": cache, "body": body}
    return functools.wraps(body)(eval("lambda n: cache.add('running-library', True) and body(n)", scope))


@app.task
def lock(n):
    """cache.add()"""
    if cache.add("secret", True):
        wait()
        cache.delete("secret")


@app.task
def lock_for_each_key_after_caching(n):
    """cache.add()"""
    cache.get_or_set(f"price-{n}", n)
    with guard:
        return cache.add(f"secret-{n}", True)


@app.task
def lock_of_a_coroutine(n):
    """cache.aadd()"""

    async def take():
        return await cache.aadd(n, True)

    asyncio.run(take())


@app.task
def lock_made_of_get_and_set(n):
    """cache.delete()"""
    if not cache.get("busy"):
        cache.set("busy", True)
        wait()
        cache.delete("busy")


@app.task
def lock_that_is_a_flag(n):
    """cache.set()"""
    if not cache.get("flag"):
        cache.set("flag", True)
        wait()
        cache.set("flag", False)


@app.task
def lock_made_of_get_or_set(n):
    """cache.delete()"""
    if cache.get_or_set("owner", n) == n:
        wait()
        cache.delete("owner")


@app.task
def lock_that_is_a_counter(n):
    """cache.incr()"""
    cache.incr("running")
    wait()
    cache.decr("running")


@app.task
@singleton
def lock_of_a_library(n):
    """cache.add()"""
    cache.delete("running-library")


@app.task
def caching(n):
    if cache.get(f"rate-{n}") is None:
        wait()
        cache.set(f"rate-{n}", n)
    cache.get_or_set(f"tax-{n}", n)
    asyncio.run(cache.aget_or_set(f"fee-{n}", n))


@app.task
def invalidation(n):
    cache.delete("total")
    wait()
    cache.set("total", n)


@app.task
def lock_that_all_processes_see(n):
    if caches["files"].add("lock", True):
        wait()
        caches["files"].delete("lock")


@app.task
def cleared_by_a_comment(n):
    cache.add("first", n)  # greenworker: shared
