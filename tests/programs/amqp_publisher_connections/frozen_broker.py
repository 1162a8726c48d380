import time

from tests.programs.amqp_common import URL, failure, outgoing
from tests.support.broker.amqp_scenes import open_publisher

publisher = open_publisher(URL)
began = time.monotonic()
failure(publisher, outgoing(1), timeout=1.0)
print(time.monotonic() - began)
