"""Tasks that work in other threads. Each task's docstring has the place that it must report, if any."""

import queue
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor

from celery import Celery

app = Celery(fixups=())
state = types.SimpleNamespace(started=0, nested=0, job=0, served=0)
requests, replies = queue.Queue(), queue.Queue()
executor = ThreadPoolExecutor(1)
executor.submit(int).result()  # Its thread is older than any run.


def in_thread(function, *args):
    thread = threading.Thread(target=function, args=args)
    thread.start()
    thread.join()


def set_started(n):
    state.started = n


def set_nested(n):
    state.nested = n


def set_job(n):
    state.job = n


def call_library(n):
    import mimetypes

    mimetypes.init()


def set_served(n):
    state.served = n  # The watch would report this, but the comparison takes a float for a measurement.


def serve():
    while True:
        in_thread(set_served, requests.get() + 0.5)
        replies.put(None)


threading.Thread(target=serve, daemon=True).start()


@app.task
def own_thread(n):
    """state.started"""
    in_thread(set_started, n)


@app.task
def thread_of_an_own_thread(n):
    """state.nested"""
    in_thread(in_thread, set_nested, n)


@app.task
def job_of_a_global_executor(n):
    """state.job"""
    executor.submit(set_job, n).result()


@app.task
def library_in_a_job(n):
    """mimetypes._db"""
    executor.submit(call_library, n).result()


@app.task
def thread_that_a_server_starts(n):
    requests.put(n)
    replies.get()
    time.sleep(0.001)
