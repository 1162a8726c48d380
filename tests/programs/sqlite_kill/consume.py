import pathlib
import sys

from greenworker.broker.source import SourceOptions
from tests.support.broker.queue_file import Consumer

acks, path = sys.argv[2] == "ack", pathlib.Path(sys.argv[1])
consumer = Consumer(path, prefetch=50, options=SourceOptions(lease_timeout=1.0))
print("ready", flush=True)
while True:
    consumer.source.pump(0.2)
    for delivery in consumer.got:
        if acks:
            delivery.ack()
    consumer.source.flush()
    for delivery in consumer.got:
        print(delivery.envelope.body, flush=True)
    consumer.got.clear()
