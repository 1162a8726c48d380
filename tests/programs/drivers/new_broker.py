import sys

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.drivers import make_driver, make_source
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.broker.source import SourceOptions
from greenworker.green.backends import get_backend
from greenworker.settings.urls import BROKER_URLS

[url], queue, got = BROKER_URLS.parse(sys.argv[1]), QueueSpec("letters"), []
publisher = make_driver([url], ConnectionOptions()).publisher(PublisherOptions())
publisher.publish([Outgoing(Envelope(b"coo", "text/plain", "utf-8", {}, {}), "letters", queue=queue)])
source = make_source(url, ConnectionOptions(), got.append, get_backend("threads").make_waiter(), SourceOptions())
source.start([queue], 1)
for _ in range(100):
    source.pump(0.1)
    if got:
        break
print(got[0].envelope.body)
got[0].ack()
source.close()
publisher.close()
