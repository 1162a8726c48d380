import sys

import kombu

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_until
from tests.support.patched import POOL

REFUSES = sys.argv[2] == "refuses"
refused = QueueSpec("q", durable=False)
entity = kombu.Queue("entity", kombu.Exchange("e"), "key", durable=False)
with_exchange = QueueSpec("entity", durable=False, entity=entity)
source = open_source(POOL, URL, got.append)
source.start([QueueSpec("other"), refused, with_exchange], 10)
publish(URL, refused, [1])
publish(URL, with_exchange, [2])
pump_until(source, lambda: len(got) == 2)
with kombu.Connection(URL) as client:
    for name in ("q", "entity"):
        client.default_channel.queue_declare(name, durable=REFUSES, auto_delete=False)
source.close()
