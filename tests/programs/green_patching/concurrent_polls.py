"""A second thread that waits on a poll object gets an error, with or without patching."""

import select
import socket
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait

reader, writer = socket.socketpair()
poll = select.poll()
poll.register(reader, select.POLLIN)
with ThreadPoolExecutor(2) as threads:
    (refused,), (waiting,) = wait([threads.submit(poll.poll, 20_000) for _ in range(2)], 10, FIRST_COMPLETED)
    writer.send(b"x")
    assert str(refused.exception()) == "concurrent poll() invocation"
    assert waiting.result() == poll.poll() == [(reader.fileno(), select.POLLIN)]
