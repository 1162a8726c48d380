"""Checks that an examination frees objects on time, and bears time limits and the changes of other threads."""

import gc
import signal
import sys
import threading
import time
import types
import weakref

from celery import Celery

from greenworker.watch.celery_runs import CeleryWatch

app = Celery(fixups=())
watch = CeleryWatch(in_tests=False)


class TimeLimitError(Exception):
    pass


class Client:
    pass


state = types.SimpleNamespace(customer="", client=Client(), busy={})
models = {"current": Client()}


@app.task
def waits():
    time.sleep(0.001)
    return bool((state.customer, state.client, state.busy))


@app.task
def drops_client():
    alive = weakref.ref(state.client)
    state.client = Client()  # greenworker: shared
    assert alive() is None


@app.task
def replaces_models():
    global models
    models = {"current": Client()}  # greenworker: shared


@app.task
def never_ends(delay):
    signal.setitimer(signal.ITIMER_REAL, delay)  # greenworker: shared
    while True:
        waits.run()


def examine(task):
    """Run a whole examination, which must find nothing."""
    watch.examinations.pop(task.name, None)
    for customer in "abcde":
        state.customer = customer  # as a run of another task would
        task.apply().get()
    assert watch.examinations[task.name].is_complete, watch.hazards.all()


def interrupt(*_):
    raise TimeLimitError


def churn():
    for number in range(1_000_000):
        state.busy[number] = Client()
        state.busy.pop(number - 100, None)


examine(waits)
examine(drops_client)

gc.disable()  # Only the references count, as in a worker that rarely collects garbage.
for _ in range(5):
    old_model = weakref.ref(models["current"])
    replaces_models.apply().get()
    assert old_model() is None
gc.enable()

signal.signal(signal.SIGALRM, interrupt)
for step in range(1, 30):
    if step % 10 == 0:
        del watch.examinations[never_ends.name]  # It would give up on a task that always fails.
    assert type(never_ends.apply([step / 10_000]).result) is TimeLimitError
    assert (sys.getprofile(), sys.gettrace(), threading.gettrace()) == (None, None, None)

sys.setswitchinterval(1e-5)
thread = threading.Thread(target=churn)
thread.start()
while thread.is_alive():
    examine(waits)
