import threading
import time

from greenworker.green.backends import in_native_thread
from tests.programs.native_calls.common import native
from tests.support.patched import POOL

Timeout = __import__(POOL).Timeout
gate, passed = native("_thread", "allocate_lock")(), []
gate.acquire()
limit = Timeout(0.01)


def open_after_the_limit():
    while limit.pending:
        time.sleep(0.01)
    gate.release()


try:
    with limit:
        threading.Thread(target=open_after_the_limit).start()
        in_native_thread(lambda: passed.append(gate.acquire(timeout=20)))
except Timeout:
    print(passed)
