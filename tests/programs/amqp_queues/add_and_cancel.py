from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL
from tests.support.polling import wait_until

classic, quorum = QueueSpec("classic"), QueueSpec("quorum", type="quorum")
publish(URL, classic, range(2000))
publish(URL, quorum, range(5000, 5100))
source = open_source(POOL, URL, got.append)
source.start([classic], 10)
pump_until(source, lambda: len(got) == 10)
source.add_queue(quorum)
pump_quiet(source, 0.3)
assert source.unsettled == 10, source.unsettled
source.cancel_queue("classic")
handed_out = len(got)


def turn():
    source.pump(0.2)
    for delivery in got:
        delivery.ack()


wait_until(lambda: sum(delivery.queue == "quorum" for delivery in got) == 100, 30.0, step=turn)
late = [delivery for delivery in got[handed_out:] if delivery.queue == "classic"]
assert not late, len(late)
source.close()
