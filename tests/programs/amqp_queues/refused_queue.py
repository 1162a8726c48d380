import kombu

import greenworker.broker.amqp.consumption as module
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import number_of, open_source, publish, pump_until
from tests.support.patched import POOL

module.MIN_RETRY_DELAY = 0.2
queue, paused = QueueSpec("q"), QueueSpec("paused")
publish(URL, queue, [1])
source = open_source(POOL, URL, got.append)
source.start([queue, paused], 10)
pump_until(source, lambda: len(got) == 1)
source.cancel_queue("paused")
with kombu.Connection(URL) as other:
    other.default_channel.basic_consume("paused", False, print, "other", exclusive=True)
    try:
        source.add_queue(paused)
    except BrokerError as exc:
        assert "queue paused: RabbitMQ refused it" in str(exc), exc
    else:
        raise AssertionError("added, but refused")
    source.add_queue(paused, retry=True)
    assert not got[0].channel.closed, "the running task's message went back"
publish(URL, paused, [2])
pump_until(source, lambda: len(got) == 2)
assert [number_of(delivery) for delivery in got] == [1, 2]
source.close()
