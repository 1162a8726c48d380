from tests.programs.green_waiter.common import LIB, fd, timed, waiter

runner, order = LIB.make_runner(), []


def body(_, handle):
    order.append("slot")
    waiter.notify()


runner.spawn(body, None, None)
waiter.yield_now()
order.append("loop")
assert order == ["slot", "loop"]
for _ in range(3):
    assert timed(lambda: waiter.wait(fd, 0.1))[1] > 0.08  # the ring was seen to
waiter.notify()
assert timed(lambda: waiter.wait(fd, 10.0))[1] < 5.0  # the next one counts again
