from greenworker.broker.amqp.delays import DelayTopology
from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source
from tests.support.patched import POOL

source = open_source(POOL, URL, got.append)


def ask():
    assert source.fetch(QueueSpec("missing"), 1, "missing") == 0
    assert not DelayTopology(source.connection).exists()
    return len(source.connection.channels)


assert ask() == ask()
source.close()
