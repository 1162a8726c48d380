"""Tasks whose outcomes are hard to pickle, as a greenworker App and, if BROKER is set, as a Celery project."""

import os
import sys
import threading
from dataclasses import dataclass
from types import ModuleType

import httpx

from tests.support.journal import note

if "BROKER" in os.environ:
    from celery import Celery

    app = Celery("outcomes", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
    app.conf.update(task_acks_late=True)
else:
    from greenworker import App

    app = App("outcomes")


@dataclass(frozen=True)
class FrozenError(Exception):
    order: int


def http_errors():
    request = httpx.Request("GET", "http://localhost/")
    error = httpx.HTTPStatusError("503", request=request, response=httpx.Response(503, request=request))
    return ExceptionGroup("some requests failed", [error])


def child_only(base):
    """Return a class that can be pickled in this process, and unpickled in no other."""
    module = sys.modules["plugin"] = ModuleType("plugin")
    module.PluginError = type("PluginError", (base,), {"__module__": "plugin"})
    return module.PluginError


ERRORS = {
    "group": http_errors,
    "frozen": lambda: FrozenError(7),
    "child only": lambda: child_only(Exception)("unknown to the worker"),
}


@app.task(name="tests.retries", bind=True)
def retries(self, error):
    if not self.request.retries:
        raise self.retry(exc=ERRORS[error](), countdown=0)
    return "retried"


@app.task(name="tests.fails")
def fails(error):
    raise ERRORS[error]()


@app.task(name="tests.returns", ignore_result=True)
def returns():
    return child_only(dict)()


@app.task(name="tests.retries_with_header", bind=True)
def retries_with_header(self, how):
    if self.request.retries:
        return self.request.headers["mine"]
    header = child_only(str)("text")
    if how == "cannot be pickled":
        header.lock = threading.Lock()
    raise self.retry(headers={"mine": header}, countdown=0)


@app.task(name="tests.errback")
def errback(request, exc, traceback):
    note(event="errback", id=request.id)


class Noted(app.Task):
    def on_success(self, retval, task_id, args, kwargs):
        note(event="on_success", id=task_id)

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        note(event=f"on_failure: {type(exc).__name__}", id=task_id)


@app.task(name="tests.unstorable", base=Noted)
def unstorable():
    return object()
