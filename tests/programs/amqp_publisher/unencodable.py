from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError
from tests.programs.amqp_common import URL, fetch, outgoing
from tests.support.broker.amqp_scenes import envelope, open_publisher

publisher = open_publisher(URL)
publisher.publish(outgoing(1))
link = publisher._pool._idle[-1][0]
try:
    publisher.publish([*outgoing(2), Outgoing(envelope(3), "q" * 300)])
except EncodeError as exc:
    assert "at most 255 bytes" in str(exc), exc
else:
    raise AssertionError("published")
publisher.publish(outgoing(4))
assert publisher._pool._idle[-1][0] is link
assert fetch(URL, 2) == [1, 4]
publisher.close()
