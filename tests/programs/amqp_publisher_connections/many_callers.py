import sys

from tests.programs.amqp_common import URL, fetch, outgoing
from tests.support.broker.amqp_scenes import in_background, open_publisher

publisher = open_publisher(URL, connections=3)
errors = []


def caller(first):
    try:
        for number in range(first, first + 10):
            publisher.publish(outgoing(number))
    except BaseException as exc:
        errors.append(exc)


callers = [in_background(lambda first=first: caller(first)) for first in range(0, 1000, 10)]
for thread in callers:
    thread.join(30)
assert not errors, errors
assert fetch(sys.argv[2], 1000) == list(range(1000))
publisher.close()
