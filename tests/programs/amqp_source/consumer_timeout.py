import select

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_until
from tests.support.patched import POOL

queue = QueueSpec("q")
publish(URL, queue, [1])
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: len(got) > 1, 20)
assert got[0].channel.closed and not source.closed


def await_close():  # for the message that came again
    assert select.select([source.connection.sock], [], [], 20)[0], "RabbitMQ did not close the channel"


count = len(got)
await_close()
source.set_prefetch(20)  # the close comes before the reply to this
pump_until(source, lambda: len(got) > count)
await_close()
try:
    source.fetch(QueueSpec("other"), 1, "other")
except ConnectionLostError as exc:
    assert "consumer_timeout" in str(exc), exc
else:
    raise AssertionError("the end of the channel was taken for the answer to a question")
source.close()
