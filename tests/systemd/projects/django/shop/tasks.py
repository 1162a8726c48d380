"""The task of the manual's tutorial, and what a view does with it."""

import time

from greenworker.django import api


@api.base.task
def add(x, y):
    return x + y


def view():
    result = add.enqueue(2, 3)
    deadline = time.monotonic() + 30
    while not result.is_finished and time.monotonic() < deadline:
        time.sleep(0.1)
        result.refresh()
    print(result.return_value)
