import sys

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import open_any
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError
from tests.programs.amqp_common import URL
from tests.support.broker.amqp_scenes import envelope, open_publisher

dead = f"amqp://guest:guest@127.0.0.1:{sys.argv[2]}//"
open_any((dead, URL), ConnectionOptions()).release()
try:
    open_any((dead, dead), ConnectionOptions())
except BrokerError as exc:
    assert str(exc).count("connection refused") == 2, exc
else:
    raise AssertionError("it connected")
publisher = open_publisher(dead, URL)
publisher.publish([Outgoing(envelope(1), "q", queue=QueueSpec("q"))])
publisher.close()
