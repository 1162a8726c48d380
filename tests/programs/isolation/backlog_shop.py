"""More for the Celery project of ``shop.py``, on a machine that always seems to have an idle core."""

import os
import time

from celery import signals
from greenworker.isolation.placement import saturation
from shop import app, begin, burn, wait_for_file

from tests.support.journal import note

saturation.idle_seconds = lambda cpus: time.monotonic()  # other tests keep the real ones busy


@signals.task_received.connect
def received(request, **kwargs):
    note(event="received", id=request.id)


def compute_after(self, seconds, gate):
    begin(self)
    wait_for_file(gate)
    burn(seconds)


for name in "by_priority", "by_queue":  # each learns anew: one that has waited at the gate needs no child
    app.task(name=f"tests.{name}", bind=True)(compute_after)


def export():
    for _ in range(10):
        burn(0.003)
        time.sleep(0.007)
    return os.getpid()


for number in range(3):
    app.task(name=f"tests.export{number}")(export)
