import sys

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.errors import PublishError
from tests.programs.amqp_common import URL, got, queue
from tests.support.broker.amqp_scenes import envelope, in_background, open_publisher, open_source, publish, pump_until
from tests.support.patched import POOL

direct = sys.argv[2]
publish(direct, queue, [1, 2])
source = open_source(POOL, direct, got.append)
source.start([queue], 2)
pump_until(source, lambda: len(got) == 2)
publisher = open_publisher(URL)
refused = Replacement(got[0], Outgoing(envelope(9), "nowhere"))
moved = Replacement(got[1], Outgoing(envelope(3), "moved", queue=QueueSpec("moved")))
done = []


def replace():
    try:
        publisher.replace([refused])
    except PublishError:
        done.append("refused")
    publisher.replace([moved])
    done.append("moved")


thread = in_background(replace)
while not done:
    source.pump(0.05)
    assert (got[0].settled is None and got[1].settled is None) or done
thread.join(20)
assert done == ["refused", "moved"], done
assert got[0].settled is None, "acked although nothing took its place"
assert got[1].settled is not None
source.flush()
assert source.unsettled == 1
source.close()
