"""Checks what an Examiner promises to its caller."""

import contextlib
import signal
import sys
import threading
import time
import types
import weakref

import pytest

from greenworker.watch.shared_state.examination import Examiner
from greenworker.watch.shared_state.source import ProjectCode


class TimeLimitError(Exception):
    pass


class Client:
    pass


state = types.SimpleNamespace(customer="", client=Client(), busy={})
pauses = []


@contextlib.contextmanager
def pause():
    pauses.append(None)
    yield


def waits():
    time.sleep(0.001)
    return state.customer, state.client, state.busy


def drops_client():
    alive = weakref.ref(state.client)
    state.client = Client()
    assert alive() is None


def never_ends():
    signal.setitimer(signal.ITIMER_REAL, delay)
    while True:
        waits()


def examine(task, is_warm=True):
    with examiner.examining(task.__name__, is_warm=is_warm):
        task()
    return examiner.result


def interrupt(*_):
    raise TimeLimitError


def churn():
    for number in range(1_000_000):
        state.busy[number] = Client()
        state.busy.pop(number - 100, None)


examiner = Examiner(ProjectCode(["__main__"]), pause=pause)
assert examine(waits, is_warm=False) == (False, [])
assert not pauses
for customer in "abc":
    state.customer = customer  # as a run that is not examined would
    assert examine(waits) == (True, []), examiner.result
assert len(pauses) == 3

for _ in range(3):
    examine(drops_client)

signal.signal(signal.SIGALRM, interrupt)
for step in range(1, 30):
    delay = step / 10_000
    with pytest.raises(TimeLimitError):
        examine(never_ends)
    assert (sys.getprofile(), sys.gettrace()) == (None, None)

sys.setswitchinterval(1e-5)
thread = threading.Thread(target=churn)
thread.start()
while thread.is_alive():
    assert examine(waits) == (True, []), examiner.result
