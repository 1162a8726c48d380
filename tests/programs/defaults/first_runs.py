"""A Celery project whose tasks go wrong if the worker looks at their globals, or follows their calls."""

import gc
import os
import sys
import time
import weakref
from multiprocessing.shared_memory import SharedMemory

from celery import Celery

from tests.support.journal import note

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


class Model:
    pass


models = {"current": Model()}
arrays = {}


@app.task(name="shop.replace_model")
def replace_model():
    """Return whether the old model is freed before the new one is loaded."""
    global models
    old = weakref.ref(models["current"])
    models = {}
    gc.collect()
    is_freed = old() is None
    models["current"] = Model()
    return is_freed


def step():
    pass


@app.task(name="shop.overrun", time_limit=1)
def overrun():
    """Note its age every 50 ms, and make many calls in between."""
    began = time.monotonic()
    while True:
        age = time.monotonic() - began
        note(age=age)
        while time.monotonic() - began < age + 0.05:
            step()


def square(number):
    return number * number


@app.task(name="shop.use_interpreters")
def use_interpreters():
    from concurrent.futures import InterpreterPoolExecutor

    with InterpreterPoolExecutor(1) as interpreters:
        return interpreters.submit(square, 7).result()


@app.task(name="shop.keep_array")
def keep_array():
    """The array outlives its memory, which is harmless as long as nobody reads it."""
    import numpy as np

    memory = SharedMemory(create=True, size=1 << 20)
    arrays["last"] = np.ndarray(memory.size, np.uint8, memory.buf)
    total = int(arrays["last"].sum())
    memory.close()
    memory.unlink()
    return total


@app.task(name="shop.unrelated")
def unrelated():
    return len(arrays)


def modules():
    return os.getpid(), [name for name in sys.modules if name.startswith("greenworker.watch")]


app.task(name="shop.modules")(modules)
app.task(name="shop.green_modules")(modules)
