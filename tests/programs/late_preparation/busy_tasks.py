"""A task that mostly waits, and uses the database through the project's function that SAVE names."""

import os
import pkgutil
import time

import sentry_sdk
from celery import shared_task
from instruments import region

save = pkgutil.resolve_name(os.environ["SAVE"])


@shared_task(name="tests.sell")
def sell(number, fails=False):
    sentry_sdk.set_tag("number", number)
    time.sleep(0.3)
    if fails:
        raise ValueError(f"order {number}")
    save(number)
    return [os.getpid(), region.get()]
