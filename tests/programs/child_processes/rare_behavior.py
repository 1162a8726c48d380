"""Less common uses of processes in a patched process. The argument names a function."""

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from tests.support.polling import wait_until


def wait_for_any_child():
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    time.sleep(0.01)  # the hub's chance to reap it
    assert os.wait() == (pid, 0)


def handle_sigchld():
    received = []
    signal.signal(signal.SIGCHLD, lambda signum, frame: received.append(signum))
    subprocess.run("true", check=True)
    wait_until(lambda: received, what="SIGCHLD")


def yield_in_communicate():
    reader, writer = os.pipe()
    threading.Timer(0.1, os.close, [writer]).start()
    subprocess.run("cat", stdin=reader, capture_output=True, timeout=10, check=True)


def send_input_in_large_pieces():
    sizes = []
    write = os.write

    def record_write(fd, data):
        sizes.append(write(fd, data))
        return sizes[-1]

    os.write = record_write
    subprocess.check_output("cat", input=bytes(100_000))
    assert max(sizes) > 4096


def get_a_native_lock_from_a_manager():
    """The manager's server has native threads, which hang when they compete for a green lock."""
    with multiprocessing.Manager() as manager:
        assert "_thread.lock" in str(manager.Lock())


def poll_one_pipe_in_two_threads():
    reader, writer = multiprocessing.Pipe(duplex=False)
    with ThreadPoolExecutor(2) as threads:
        polls = [threads.submit(reader.poll, 10) for _ in range(2)]
        threading.Timer(0.1, writer.send, ["hello"]).start()
        assert [poll.result() for poll in polls] == [True, True]


globals()[sys.argv[1]]()
