"""The app that the service runs in the container."""

import ctypes
import time
from pathlib import Path

from greenworker import App

app = App("shop")


@app.task
def add(x, y):
    return x + y


@app.task
def sleep(seconds):
    print("sleep has started", flush=True)
    time.sleep(seconds)


@app.task
def block(seconds):
    ctypes.CDLL(None).sleep(seconds)


@app.task
def block_once(seconds, marker):
    """Block on the first delivery only: when the message is redelivered depends on the broker's lease."""
    if not Path(marker).exists():
        Path(marker).touch()
        block(seconds)
