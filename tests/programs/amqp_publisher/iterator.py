from greenworker.broker.amqp.publisher import CHUNK_SIZE
from greenworker.broker.publisher import Outgoing
from greenworker.errors import PublishError
from tests.programs.amqp_common import URL, fetch, outgoing
from tests.support.broker.amqp_scenes import envelope, open_publisher


def made(*numbers):
    for number in numbers:
        if number is None:
            raise LookupError("no more")
        yield from outgoing(number)


publisher = open_publisher(URL)
publisher.publish(made(*range(CHUNK_SIZE + 5)))
publisher.publish(made())
try:
    publisher.publish(made(*range(1000, 1000 + CHUNK_SIZE), 3000, None))
except LookupError:
    pass
else:
    raise AssertionError("the error was swallowed")
assert fetch(URL, 2 * CHUNK_SIZE + 5) == [*range(CHUNK_SIZE + 5), *range(1000, 1000 + CHUNK_SIZE)]
lost = Outgoing(envelope(9), "nowhere")
messages = [*outgoing(*range(2 * CHUNK_SIZE)), lost, *outgoing(*range(CHUNK_SIZE))]
try:
    publisher.publish(iter(messages))
except PublishError as exc:
    assert exc.unpublished == [lost], exc.unpublished
else:
    raise AssertionError("published")
publisher.close()
try:
    publisher.publish(iter(messages))
except PublishError as exc:
    assert exc.unpublished == messages
else:
    raise AssertionError("published by a closed one")
