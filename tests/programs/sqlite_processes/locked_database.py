import pathlib
import sqlite3
import sys
import threading
import time

from greenworker.broker.sqlite.store import QueueStore

path = pathlib.Path(sys.argv[1])
store = QueueStore(path, create=True)
holder = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
holder.execute("BEGIN IMMEDIATE")
longest, done = [0.0], threading.Event()


def tick():
    last = time.monotonic()
    while not done.is_set():
        time.sleep(0.005)
        now = time.monotonic()
        longest[0] = max(longest[0], now - last)
        last = now


threading.Thread(target=tick).start()
threading.Timer(1.0, holder.execute, ["ROLLBACK"]).start()
with store.transaction() as tx:
    pass
done.set()
print(longest[0])
