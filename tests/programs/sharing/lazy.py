"""Tasks with lazy imports. A docstring names the place that an examination must find."""

__lazy_modules__ = ["colorsys", "graphlib", "loud", "netrc", "sched", "wave"]

import colorsys
import graphlib
import itertools
import time
from netrc import netrc
from sched import scheduler
from wave import Wave_read

import loud
from celery import Celery
from loud import never

app = Celery("lazy")
runs = itertools.count()
customer = None


@app.task
def imports_more_in_each_run(name):
    uses = [lambda: colorsys, lambda: graphlib, lambda: netrc, lambda: scheduler, lambda: Wave_read]
    uses[next(runs) % len(uses)]()
    time.sleep(0.002)


@app.task
def shares_a_global(name):
    """customer"""
    global customer
    customer = name
    time.sleep(0.002)
    if name is None:
        with loud.lock:
            loud.state = never.state = name
    return customer
