import contextvars
import threading

from greenworker.green.backends import get_backend
from tests.support.patched import POOL
from tests.support.polling import wait_until

LIB = get_backend(POOL)
LIB.install_context_inheritance()
LIB.install_context_inheritance()
task_id = contextvars.ContextVar("greenworker_task_id", default=None)
tenant = contextvars.ContextVar("tenant", default=None)  # which must not be inherited
seen = {}


def look(name):
    seen[name] = tenant.get() or task_id.get()
    task_id.set("changed by " + name)  # a copy: the parent must not see it


if POOL == "gevent":
    import gevent
    import gevent.pool

    spawners = {
        "spawn": gevent.spawn,
        "spawn_later": lambda f, n: gevent.spawn_later(0.01, f, n),
        "pool": gevent.pool.Pool(2).spawn,
    }
else:
    import eventlet

    spawners = {
        "spawn": eventlet.spawn,
        "spawn_n": eventlet.spawn_n,
        "spawn_after": lambda f, n: eventlet.spawn_after(0.01, f, n),
        "pool": eventlet.GreenPool(2).spawn,
        "pool_n": eventlet.GreenPool(2).spawn_n,
    }
spawners["thread"] = lambda f, n: threading.Thread(target=f, args=(n,)).start()


def task():
    task_id.set("one")
    tenant.set("that of the task")
    for name, spawn in spawners.items():
        spawn(look, name)
    wait_until(lambda: len(seen) == len(spawners), state=lambda: seen)
    seen["task"] = task_id.get()


contextvars.Context().run(task)
assert seen == dict.fromkeys([*spawners, "task"], "one"), seen
assert task_id.get() is None
print("passed")
