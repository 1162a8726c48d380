import asyncio
import queue
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from tests.programs.event_loops.common import files, side_by_side
from tests.support.polling import wait_until

lock, rlock, event, line = threading.Lock(), threading.RLock(), threading.Event(), queue.Queue()
ours, theirs = socket.socketpair()
ours.settimeout(10)


def use(n):
    with lock, rlock, rlock:
        time.sleep(0.001)
    line.put(n)
    line.get(timeout=10)
    own, other = socket.socketpair()
    with own, other:
        own.settimeout(0.01)
        try:
            own.recv(1)
        except TimeoutError:
            pass
        else:
            return "no timeout"
    thread = threading.Thread(target=time.sleep, args=(0.001,))
    thread.start()
    thread.join(10)
    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(abs, [-n])) == [n]
    assert subprocess.run(["true"], timeout=10).returncode == 0
    return n


def waits(n):
    return n if event.wait(10) and ours.recv(1) else None


async def several():  # all of them wait for what greenlets do
    waiting = [asyncio.to_thread(waits, 0) for _ in range(3)]
    threading.Timer(0.01, lambda: (event.set(), theirs.send(b"123"))).start()
    return sum(await asyncio.gather(*waiting))


assert asyncio.run(several()) == 0
before = None
for _ in range(2):  # half in native threads, half in green ones
    side_by_side(10, lambda n: asyncio.run(asyncio.to_thread(use, n)) if n % 2 else use(n))
    before = before or files()
wait_until(lambda: files() <= before)  # a native thread closes its hub's files as it exits, after its result is in
