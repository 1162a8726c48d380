import threading

from tests.programs.green_waiter.common import fd, timed, waiter

for _ in range(20):
    threading.Timer(0.02, waiter.notify).start()
    waiter.wait(fd, 0.3)
assert timed(lambda: waiter.wait(fd, 0.3))[1] > 0.25
