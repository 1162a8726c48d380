from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import number_of, open_source, publish, pump_quiet
from tests.support.patched import POOL
from tests.support.polling import wait_until

queues = [QueueSpec("a", type="quorum"), QueueSpec("b", type="quorum")]
for number, queue in enumerate(queues):
    publish(URL, queue, range(number * 10_000, number * 10_000 + 400))
seen, most = [], 0


def on_delivery(delivery):
    seen.append(number_of(delivery))
    got.append(delivery)


source = open_source(POOL, URL, on_delivery)
source.start(queues, 6)
changes = 0


def turn():
    global most, changes
    source.pump(0.2)
    most = max(most, source.unsettled)
    if changes < 50:
        changes += 1
        source.set_prefetch(6 + changes % 2 * 6)
    while got:
        got.pop().ack()


wait_until(lambda: len(seen) >= 800, 30.0, step=turn)
pump_quiet(source, 0.3)
assert changes == 50, changes
assert sorted(seen) == sorted([*range(400), *range(10_000, 10_400)]), "lost, or delivered twice"
assert most <= 12, most
source.close()
