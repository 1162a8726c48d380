import logging
import threading
import time

logging.disable()
from greenworker.base.clock import SystemClock
from greenworker.worker.timer import HeapTimer
from tests.support.polling import wait_until

timer = HeapTimer(SystemClock())
timer.stop()  # stop before start
timer.start()
timer.start()
first, last, began = threading.Event(), threading.Event(), time.monotonic()
times = {}
timer.call_later(60.0, lambda: None)
near = threading.Event()
timer.call_later(0.0, near.set)
assert near.wait(5)  # after this it waits for the far one


def note(name, event):
    times[name] = time.monotonic() - began
    event.set()


timer.call_later(0.1, lambda: 1 / 0)
timer.call_later(0.2, lambda: note("last", last))
timer.call_later(0.1, lambda: note("first", first))
assert first.wait(5) and last.wait(5), times
assert times["first"] < times["last"] < 3.0, times
# a flood that is due at once: the timer gives others a turn between
count, seen = [0], []


def one():
    count[0] += 1


deadline = time.monotonic()
for _ in range(20000):
    timer.call_at(deadline, one)
while count[0] < 20000:
    seen.append(count[0])
    time.sleep(0)
    assert time.monotonic() - deadline < 20
assert len(seen) > 20, seen
# stop waits for the call that is being made, and makes no more
inside, goes_on, ended = threading.Event(), threading.Event(), []


def slow():
    inside.set()
    goes_on.wait(5)
    ended.append(True)


timer.call_later(0.0, slow)
timer.call_later(0.05, lambda: ended.append("late"))
assert inside.wait(5)
stops = threading.Thread(target=timer.stop)
stops.start()
wait_until(lambda: len(timer) == 0)  # it has dropped the other one
assert stops.is_alive()
goes_on.set()
stops.join(5)
timer.stop()
assert ended == [True], ended
print("passed")
