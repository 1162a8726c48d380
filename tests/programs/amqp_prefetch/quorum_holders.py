"""A quorum queue does not take back the messages of a cancelled consumer whose node dies."""

from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import number_of, open_source, publish, pump_quiet, pump_until
from tests.support.patched import POOL
from tests.support.scene import waiting_on

queue = QueueSpec("q", type="quorum")
publish(URL, queue, range(30))
source = open_source(POOL, URL, got.append)
consumers = source.connection.sinks
source.start([queue], 4)
pump_until(source, lambda: len(got) == 4)
first = set(consumers)

source.set_prefetch(10)
pump_until(source, lambda: len(got) == 10)
pump_quiet(source, 0.1)
holders = set(consumers)
assert first < holders, "the first consumer holds messages"
assert waiting_on(URL, "q") == 20, "the windows add up to the prefetch"

source.set_prefetch(2)
pump_quiet(source, 0.1)
assert set(consumers) == holders

running, seen = got.pop(0), [0]


def drain():
    while got:
        seen.append(number_of(got[0]))
        got.pop(0).ack()
    return len(seen) == 30


pump_until(source, lambda: drain() and set(consumers) == first)  # the other one is idle now
running.ack()
pump_until(source, lambda: not first & set(consumers))
assert sorted(seen) == list(range(30))

publish(URL, queue, range(10))
pump_until(source, lambda: len(got) == 2)
pump_quiet(source, 0.1)
assert waiting_on(URL, "q") == 8

source.set_prefetch(2_000)
pump_quiet(source, 0.1)
holders = set(consumers)
for prefetch in (2_100, 100):  # a second channel comes and goes
    source.set_prefetch(prefetch)
    pump_quiet(source, 0.1)
    assert holders <= set(consumers)
source.close()
