import linecache
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from greenworker.broker.batcher import PublishBatcher
from greenworker.broker.connection_pool import ConnectionPool
from greenworker.errors import PublishError
from tests.support.polling import wait_until

WAITERS = 40
threads = ThreadPoolExecutor(WAITERS + 1)
waits = []


def count_waits(frame, event, argument):
    """Count the lines that wait. A profiler would miss gevent's compiled functions."""
    if "greenworker/broker" not in frame.f_code.co_filename:
        return None
    line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
    if event == "line" and (".wait(" in line or ".get(" in line):
        waits.append(line)
    return count_waits


def check_timeouts(wait):
    def time_out(timeout):
        sys.settrace(count_waits)
        started = time.monotonic()
        try:
            wait(timeout)
        except PublishError:
            return time.monotonic() - started

    waits.clear()
    assert all(0.49 <= seconds < 10 for seconds in threads.map(time_out, [0.5] * WAITERS))
    assert WAITERS <= len(waits) < 10 * WAITERS, len(waits)


pool = ConnectionPool(1)
pool.acquire(0)
check_timeouts(lambda timeout: pool.acquire(time.monotonic() + timeout))

sent, confirmed = threading.Event(), threading.Event()
batcher = PublishBatcher(1, lambda messages, deadline: (sent.set(), confirmed.wait(30)))
threads.submit(batcher.publish, ["first"], 30)
assert sent.wait(30)
check_timeouts(lambda timeout: batcher.publish(["late"], timeout))
confirmed.set()

served = []


def use(number, timeout):
    pool.acquire(time.monotonic() + timeout)
    served.append(number)
    pool.release(None, usable=False)


for number in range(5):
    threads.submit(use, number, 5000)
    wait_until(lambda number=number: len(pool._waiting) > number)
# A short timeout does not wait for the long steps of the others.
assert isinstance(threads.submit(use, None, 0.1).exception(20), PublishError)
pool.release(None, usable=False)
use(5, 30)
assert served == list(range(6)), served
