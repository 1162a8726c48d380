import amqp
import kombu

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import number_of, open_source, publish, pump_until
from tests.support.patched import POOL

queue = QueueSpec("q")
publish(URL, queue, [])


class Broken(amqp.Message):
    def _serialize_properties(self):
        return bytes.fromhex("8000") + b"\x02\xff\xfe"  # a content type that is no UTF-8


with kombu.Connection(URL) as other:
    other.default_channel.basic_publish(Broken("x"), "", "q")
publish(URL, queue, [2])
source = open_source(POOL, URL, got.append)
source.start([queue], 10)
pump_until(source, lambda: len(got) == 2)
assert got[0].envelope.headers == {} and got[0].envelope.content_type is None
assert number_of(got[1]) == 2
source.close()
