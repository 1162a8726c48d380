"""A spawned process, which is not patched, waits on its end of a ``multiprocessing.Pipe``."""

import multiprocessing
from multiprocessing.connection import Connection

DATA = bytes(5_000_000)  # more than the pipe holds, so the process has to wait

ours, theirs = multiprocessing.Pipe()
process = multiprocessing.Process(target=Connection.send_bytes, args=(theirs, DATA), daemon=True)
process.start()
theirs.close()
assert ours.poll(50)
process.join(0.2)  # it must not give up while the pipe is full
assert ours.recv_bytes() == DATA
process.join(50)
assert process.exitcode == 0
