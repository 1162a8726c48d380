import socket

from tests.programs.green_waiter.common import fd, hub, timed, waiter

called, heard = [], []
beside, beyond = socket.socketpair()
hub.add_reader(beside, lambda: heard.append(beside.recv(10)))
hub.call_repeatedly(0.01, called.append, True)
beyond.send(b"x")
assert timed(lambda: waiter.wait(fd, 0.2))[1] < 0.9
assert heard == [b"x"] and called, (heard, called)
before = len(called)
while len(called) < before + 5:  # a loop that is always busy only gives way
    waiter.yield_now()
assert waiter.wait(fd, 0.0) is False
