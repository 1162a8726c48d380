"""An app on kombu's memory transport, whose polls for tasks fail slowly while the file ``broken`` exists."""

import time
from pathlib import Path

from celery import Celery
from kombu.transport.memory import Channel

app = Celery("project", broker="memory://")
original_get = Channel._get


def get(channel, queue, timeout=None):
    if queue == "celery" and Path("broken").exists():
        time.sleep(0.3)
        raise OSError("the poll failed")
    return original_get(channel, queue, timeout)


Channel._get = get
