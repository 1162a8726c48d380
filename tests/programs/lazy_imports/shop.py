"""A Celery project with lazy imports. Unlike the keyword ``lazy``, this spelling is valid for older Pythons' tools."""

__lazy_modules__ = ["circle", "slow", "slow_package.part", "unused"]

import os
import time

import greenlet
import slow
import unused
from celery import Celery
from circle import endless
from slow_package.part import PRICE
from unused import never

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def price(is_rare=False):
    if is_rare:
        unused.state = never()
    return slow.PRICE + PRICE


app.task(name="green.price")(price)
app.task(name="child.price")(price)


@app.task(name="green.circle")
def circle():
    return endless


@app.task(name="green.discount")
def discount():
    import discounts

    return discounts.discount()


@app.task(name="green.is_traced")
def is_traced():
    time.sleep(0.01)  # the worker notices at a switch that no module is loading
    return greenlet.gettrace() is not None
