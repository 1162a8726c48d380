import threading
import time

from tests.programs.green_waiter.common import waiter

fired = threading.Event()


def later():
    time.sleep(0.001)
    fired.set()


threading.Thread(target=later).start()
turns = 0
while not fired.is_set() and turns < 50:
    turns += 1
    began = time.monotonic()
    while time.monotonic() - began < 0.01:
        pass
    waiter.yield_now()
assert turns < 20, turns
