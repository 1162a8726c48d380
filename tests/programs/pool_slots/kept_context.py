import gc
import threading
import weakref
from types import SimpleNamespace

from greenworker.green.backends import get_backend
from greenworker.green.shared import keep_thread_locals
from greenworker.pool.keeping import KeepingLimits
from greenworker.settings.baseline import Baseline
from greenworker.worker.steps import make_pool
from tests.support.patched import POOL
from tests.support.polling import wait_until


class Client:
    def __init__(self, name):
        self.name = name


baseline = Baseline(concurrency=3, is_prefork_sized=False, pool="prefork", tasks_at_once=2, messages=8)
pool = make_pool(POOL, get_backend(POOL), 20, keeps_context=KeepingLimits(baseline), wake=lambda: None)
pool.start()
local = threading.local()
clients = weakref.WeakSet()


def count(name):
    vars(local)  # eventlet keeps the values of the last thread that has used a local
    gc.collect()  # as the worker does after it has stopped idle slots
    return sum(client.name == name for client in clients)


def run_at_once(*names):
    arrived = []

    def job(run):
        name = run.subject.name
        if not hasattr(local, name):
            setattr(local, name, Client(name))
            clients.add(getattr(local, name))
        keep_thread_locals()
        arrived.append(name)
        wait_until(lambda: len(arrived) == len(names))

    for name in names:
        pool.submit(job, SimpleNamespace(name=name))
    assert pool.join(20)
    assert sorted(arrived) == sorted(names)


# A rare task does not leave a client in every slot, wherever it stands among the others.
for position in range(12):
    run_at_once(*["frequent"] * position, "rare", *["frequent"] * (12 - position))
assert count("rare") <= 4, count("rare")
assert count("frequent") <= 13, count("frequent")

# The slots of one name make room for another.
run_at_once(*["other"] * 20)
wait_until(lambda: count("frequent") <= 3)
assert count("other") == 20

assert not pool.stop_idle(), "they have all just been used"
run_at_once(*["other"] * 5)
assert pool.stop_idle()
wait_until(lambda: count("other") <= 7)
assert count("other") >= 5
pool.stop_idle()
wait_until(lambda: count("other") == 2)
assert not pool.stop_idle(), "as many stay as Celery would have processes"
run_at_once(*["other"] * 20)
assert pool.free_slots == 20
