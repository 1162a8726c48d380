import queue
import select
import socket
import threading
import time

from greenworker.errors import StopTask
from tests.support.patched import POOL
from tests.support.polling import wait_until
from tests.support.pool.pool_scenes import started_pool

near, far = socket.socketpair()
lock = threading.Lock()
lock.acquire()
waits = {
    "sleep": lambda: time.sleep(20),
    "recv": lambda: near.recv(1),
    "lock": lock.acquire,
    "event": lambda: threading.Event().wait(20),
    "queue": lambda: queue.Queue().get(timeout=20),
    "select": lambda: select.select([far], [], [], 20),
}
pool, outcome, runs = started_pool(POOL, 10), {}, {}
causes = []


def job(name):
    def body(run):
        run.interruptible = True
        try:
            waits[name]()
        except BaseException as exc:
            outcome[name] = exc
            causes.append(run.interrupted)
        finally:
            run.interruptible = False

    return body


for name in waits:
    runs[name] = pool.submit(job(name))
wait_until(lambda: all(run.interruptible for run in runs.values()))  # then each is in its wait
limit = StopTask("limit")
began = time.monotonic()
assert all(run.throw(limit) is True for run in runs.values())
assert pool.join(10) and time.monotonic() - began < 2
assert set(outcome) == set(waits)
assert causes == [limit] * len(waits)
assert all(run.interrupted is None and run.throw(limit) is False for run in runs.values())
assert all(exc is limit or exc.__context__ is limit for exc in outcome.values()), outcome
assert not pool._slots, "a greenlet that was thrown into is not used again"
