from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source
from tests.support.patched import POOL

source = open_source(POOL, URL, got.append)
try:
    source.start([QueueSpec("nowhere", declare=False)], 10)
except ConnectionLostError:
    raise
except BrokerError as exc:
    assert "queue nowhere does not exist on the broker and [queue nowhere] declare is off" in str(exc), exc
else:
    raise AssertionError("no error")
source.close()
