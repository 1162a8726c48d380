import threading

from tests.programs.green_waiter.common import far, fd, near, timed, waiter

assert waiter.wait(fd, 0.0) is False
result, took = timed(lambda: waiter.wait(fd, 0.2))
assert result is False and 0.15 < took < 1.0, took
far.send(b"x")
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is True and took < 1.0, took
near.recv(10)
threading.Timer(0.1, lambda: far.send(b"y")).start()
result, took = timed(lambda: waiter.wait(fd, 10.0))
assert result is True and took < 5.0, took
near.recv(10)
far.close()
assert waiter.wait(fd, 10.0) is True  # the end of the stream is the reader's to find out
