import time

from tests.programs.green_waiter.common import fd, timed, waiter

for _ in range(3):
    assert timed(lambda: waiter.wait(fd, 0.1))[1] > 0.08  # run out
for _ in range(20):
    waiter.notify()
    waiter.wait(fd, 0.1)  # broken off
time.sleep(0.2)
assert timed(lambda: waiter.wait(fd, 0.1))[1] > 0.08
