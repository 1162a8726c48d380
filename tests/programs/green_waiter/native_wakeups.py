from collections import deque

from tests.programs.green_waiter.common import fd, native_sleep, start_native, timed, waiter

outbox, TOTAL, taken = deque(), 3000, 0


def produce():
    for number in range(TOTAL):
        outbox.append(number)
        waiter.notify()
        if number % 50 == 0:
            native_sleep(0.001)


start_native(produce, ())
while taken < TOTAL:
    while outbox:
        outbox.popleft()
        taken += 1
    if taken % 3 == 0:
        waiter.yield_now()  # after which the loop looks for work, as after a wait
        while outbox:
            outbox.popleft()
            taken += 1
    if taken < TOTAL:
        _, took = timed(lambda: waiter.wait(fd, 5.0))
        assert took < 4.0, f"a ring was lost at {taken}"
