import dataclasses
import pathlib
import sys
import time

import greenworker.broker.amqp.connection
from greenworker.broker.delivery import Delivery
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Addition, Replacer
from tests.programs.amqp_common import URL, fetch, queue
from tests.support.broker.amqp_scenes import envelope, open_publisher
from tests.support.polling import wait_until

TIMEOUT = 4  # seconds; a busy RabbitMQ may take more than one to announce the alarm
greenworker.broker.amqp.connection.USER_TIMEOUT_MS = 1_000 * TIMEOUT


class Ours:
    closed = False

    def settle(self, delivery, settlement):
        pass


publisher = open_publisher(URL, timeout=TIMEOUT)
replacer = Replacer(publisher)
told = []
for number, kind in enumerate([Addition, *[Replacement] * 999]):
    large = dataclasses.replace(envelope(number), body=b"x" * (1_000_000 if number == 10 else 10_000))
    delivery = Delivery(number, "q", large, "", "q", False, Ours())
    replacer.put(kind(delivery, Outgoing(large, "q", queue=queue)), told.append)
replacer.start()
wait_until(lambda: publisher.blocked, 30.0)
time.sleep(2 * TIMEOUT)  # the kernel has no fake clock
pathlib.Path(sys.argv[2]).touch()
wait_until(lambda: len(told) == 1000, 30.0)
assert fetch(URL, 1000) == list(range(1000))
replacer.stop()
publisher.close()
