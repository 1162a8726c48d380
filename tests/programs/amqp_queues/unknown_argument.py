from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source
from tests.support.patched import POOL

source = open_source(POOL, URL, got.append)
source.start([QueueSpec("q")], 10)
try:
    source.add_queue(QueueSpec("limited", arguments={"x-delivery-limit": 5}))
except BrokerError as exc:
    assert "invalid arg 'x-delivery-limit'" in str(exc), exc
else:
    raise AssertionError("added, but refused")
source.close()
