import re
import time
from pathlib import Path

import gevent

from tests.support.polling import wait_until


def rss_bytes():
    return 1024 * int(re.search(r"VmRSS:\s+(\d+)", Path("/proc/self/status").read_text())[1])


asleep = []


def sleep():
    asleep.append(True)
    time.sleep(600.0)


def start(count):
    for _ in range(count):
        gevent.spawn(sleep)
    wait_until(lambda: len(asleep) >= count)
    return rss_bytes()


print((-start(100) + start(10_000)) / 9_900)
