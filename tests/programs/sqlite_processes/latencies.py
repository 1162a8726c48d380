import json
import pathlib
import sys
import threading
import time

from greenworker.broker.source import SourceOptions
from greenworker.broker.sqlite.source import SqliteSource
from greenworker.green.backends import get_backend
from tests.support.broker.queue_file import QUEUE

pool, path, count = sys.argv[1], pathlib.Path(sys.argv[2]), int(sys.argv[3])
took, ticks = [], [0]


def tick():
    while len(took) < count:
        time.sleep(0.01)
        ticks[0] += 1


def deliver(delivery):
    took.append(time.monotonic() - float(delivery.envelope.body))
    delivery.ack()


source = SqliteSource(path, deliver, get_backend(pool).make_waiter(), SourceOptions())
source.start([QUEUE], 10)
threading.Thread(target=tick, daemon=True).start()
print("ready", flush=True)
while len(took) < count:
    source.pump(5.0)
source.close()
print(json.dumps({"took": took, "ticks": ticks[0]}), flush=True)
