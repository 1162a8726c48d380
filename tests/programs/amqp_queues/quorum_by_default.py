from greenworker.broker.delivery import QueueSpec
from tests.programs.amqp_common import URL, got
from tests.support.broker.amqp_scenes import open_source, publish, pump_until
from tests.support.patched import POOL

queues = [QueueSpec("q"), QueueSpec("other"), QueueSpec("urgent", max_priority=5)]
for number, queue in enumerate(queues):
    publish(URL, queue, [number])
source = open_source(POOL, URL, got.append)
source.start(queues, 10)
pump_until(source, lambda: len(got) == 3)
source.add_queue(QueueSpec("late"))
publish(URL, QueueSpec("late"), [3])
pump_until(source, lambda: len(got) == 4)
for name in ("side", "empty"):  # the first as an older greenworker has declared it
    queue = queues[0].auxiliary_queue(name)
    publish(URL, queue if name == "empty" else QueueSpec(name), [])
    source.discard(queue)
source.pump(0.1)
source.close()
