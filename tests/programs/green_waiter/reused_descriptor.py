import socket
import threading

from tests.programs.green_waiter.common import far, fd, near, waiter

far.send(b"x")
assert waiter.wait(fd, 10.0) is True
near.close()
far.close()
again, other = socket.socketpair()  # without a turn of the hub in between
assert fd in (again.fileno(), other.fileno())
sender = other if again.fileno() == fd else again
threading.Timer(0.01, lambda: sender.send(b"x")).start()
assert waiter.wait(fd, 0.2) or waiter.wait(fd, 0.2)
