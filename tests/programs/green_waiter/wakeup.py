import threading
import time

from tests.programs.green_waiter.common import fd, native_sleep, start_native, timed, waiter
from tests.support.polling import wait_until

waiter.notify()
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is False and took < 1.0, took
assert timed(lambda: waiter.wait(fd, 0.2))[1] > 0.15  # one ring ends one wait
threading.Timer(0.1, waiter.notify).start()  # while it waits, from a green thread (or a thread)
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is False and took < 5.0, took


def from_native():
    native_sleep(0.1)
    waiter.notify()


start_native(from_native, ())  # while it waits, from a native thread
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is False and took < 5.0, took
rung = []


def before_wait():
    waiter.notify()
    rung.append(True)


start_native(before_wait, ())  # while nobody waits, and the hub turns
wait_until(lambda: rung)
time.sleep(0.05)
assert timed(lambda: waiter.wait(fd, 10.0))[1] < 5.0
