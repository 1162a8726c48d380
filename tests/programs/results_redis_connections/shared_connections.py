import sys
import threading
from datetime import UTC, datetime

import redis

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.drivers import make_driver
from greenworker.broker.results.store import ResultsOptions
from greenworker.protocol.results import SUCCESS, ResultMeta
from tests.support.polling import wait_until

results = make_driver([sys.argv[1]], ConnectionOptions()).result_store(ResultsOptions(create=True))
results.start()
got, most = set(), [0]
ended = threading.Event()
observer = redis.Redis.from_url(sys.argv[1])  # a new client for each poll would starve the others on a busy machine


def connections():
    return sum(client["name"] == "greenworker" for client in observer.client_list())


def watch():
    while not ended.wait(0.02):
        most[0] = max(most[0], connections())


def one(number):
    value = results.wait(f"b{number}", 40).result  # nobody has stored it yet
    results.store(ResultMeta(f"a{number}", SUCCESS, number, date_done=datetime.now(UTC)), lambda: None)
    results.get(f"b{number}")
    got.add(value)


watcher = threading.Thread(target=watch)
watcher.start()
threads = [threading.Thread(target=one, args=(number,)) for number in range(1000)]
for thread in threads:
    thread.start()
wait_until(lambda: len(results._channels._listeners) == 1000, 20, "all to listen")
for number in range(1000):
    results.store(ResultMeta(f"b{number}", SUCCESS, number, date_done=datetime.now(UTC)), lambda: None)
for thread in threads:
    thread.join(40)
assert got == set(range(1000)), len(got)
assert results.flush(20)
ended.set()
watcher.join()
assert 2 <= most[0] <= 10, most
assert all(results.get(f"a{number}").result == number for number in range(0, 1000, 50))
results.stop()
assert connections() == 0
