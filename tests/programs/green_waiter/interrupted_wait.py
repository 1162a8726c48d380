from tests.programs.green_waiter.common import LIB, far, fd, waiter
from tests.support.polling import wait_until


class Interrupt(BaseException):
    pass


runner, outcome = LIB.make_runner(), []


def body(_, handle):
    outcome.append(handle)
    try:
        waiter.wait(fd, 10.0)
    except Interrupt:
        outcome.append("interrupted")
    far.send(b"x")
    outcome.append(waiter.wait(fd, 5.0))


runner.spawn(body, None, None)
wait_until(lambda: outcome)
outcome[0].throw(Interrupt(), lambda: True)
wait_until(lambda: len(outcome) == 3)
assert outcome[1:] == ["interrupted", True], outcome
