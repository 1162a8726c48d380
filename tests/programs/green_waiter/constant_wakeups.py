import threading
import time

from tests.programs.green_waiter.common import far, fd, waiter

turns = []


def neighbour():
    while len(turns) < 20:
        turns.append(True)
        time.sleep(0)


threading.Thread(target=neighbour, daemon=True).start()
far.send(b"x")
heard, waits = False, 0
while not (heard and len(turns) == 20):
    waiter.notify()
    heard = waiter.wait(fd, 5.0) or heard
    waits += 1
    assert waits < 100_000, (heard, len(turns))
