import sys
import threading

from greenworker import App
from greenworker.protocol.results import SUCCESS, ResultMeta
from tests.support.polling import wait_until

app = App("rpc", broker=sys.argv[1], results="rpc://")
address = app.results.reply_to()
got = set()
threads = [
    threading.Thread(target=lambda number=number: got.add(app.results.wait(str(number), 40).result))
    for number in range(1000)
]
for thread in threads:
    thread.start()
wait_until(lambda: len(app.results._replies._waiters) == 1000, 20, "all to wait")
for number in range(1000):
    app.results.store(ResultMeta(str(number), SUCCESS, number, reply_to=address), lambda: None)
for thread in threads:
    thread.join(40)
assert got == set(range(1000)), len(got)
assert not app.results._replies._waiters
app.close()
