import threading

from tests.programs.green_waiter.common import far, fd, near, timed, waiter


def notify_and_reply():
    waiter.notify()
    threading.Timer(0.05, far.send, [b"x"]).start()


threading.Timer(0.02, notify_and_reply).start()
assert waiter.wait_for_reply(fd, 5.0), "a wakeup has ended the wait for a reply"
near.recv(1)
is_readable, took = timed(lambda: waiter.wait(fd, 5.0))
assert not is_readable
assert took < 4.0, "the wakeup was lost"

waiter.notify()
is_readable, took = timed(lambda: waiter.wait_for_reply(fd, 0.1))
assert not is_readable
assert took > 0.08
