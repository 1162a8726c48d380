from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source
from tests.support.patched import POOL

open_source(POOL, URL, got.append).close()
