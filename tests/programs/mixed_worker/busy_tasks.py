"""A task with two names, which uses the database through the project's function that SAVE names."""

import os
import pkgutil
import time

import sentry_sdk
from celery import shared_task
from instruments import region

save = pkgutil.resolve_name(os.environ["SAVE"])


def sell(number, fails=False):
    sentry_sdk.set_tag("number", number)
    time.sleep(0.3)
    if fails:
        raise ValueError(f"order {number}")
    save(number)
    return [os.getpid(), region.get()]


shared_task(name="tests.sell")(sell)
shared_task(name="tests.sell_green")(sell)
