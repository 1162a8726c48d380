"""Prints the share of one scheduler iteration's CPU time that its longest stretch without yielding takes."""

import sys
import threading
import time
from itertools import pairwise

from greenworker import App
from greenworker.settings import load_settings
from greenworker.worker.beat.scheduler import Scheduler, beat_store
from tests.support.clocks import FakeClock

samples = []


def sample():
    while True:
        time.sleep(1e-4)
        samples.append(time.thread_time())


threading.Thread(target=sample, daemon=True).start()
clock = FakeClock()
app = App("shop", settings=load_settings(environ={"GREENWORKER_BROKER_URL": sys.argv[1]}), clock=clock)
for number in range(4_000):
    app.schedule(f"report {number}", "shop.report", 10)
scheduler = Scheduler(app, beat_store(app, create=True), clock)
scheduler._run_once()
clock.advance(10)
scheduler._send = lambda ticks: sent.extend(ticks) or True  # the real one yields while it waits
sent = []
began, samples[:] = time.process_time(), [time.thread_time()]
scheduler._run_once()
samples.append(time.thread_time())
elapsed = time.process_time() - began
assert len(sent) == 4_000
print(max(later - earlier for earlier, later in pairwise(samples)) / elapsed)
