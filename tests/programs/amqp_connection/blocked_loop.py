from greenworker.broker.delivery import QueueSpec
from greenworker.green.backends import get_backend
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, pump_quiet
from tests.support.patched import POOL

source = open_source(POOL, URL, got.append, heartbeat=2.0)
source.start([QueueSpec("q")], 10)
pump_quiet(source, 1.0)
get_backend(POOL).original("time", "sleep")(3.0)  # the whole process; the broker hangs up only after 4
source.connection.last_heartbeat_received -= 10  # as if it had been longer
pump_quiet(source, 2.0)
source.close()
