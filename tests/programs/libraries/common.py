import threading
import time
from concurrent.futures import ThreadPoolExecutor

from greenworker.errors import StopTask
from tests.support.patched import POOL


class Limit(StopTask):
    """Stands for a hard time limit."""


def concurrently(function, count):
    with ThreadPoolExecutor(count) as executor:
        return list(executor.map(function, range(count)))


def until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def interrupt(function, when):
    """Call ``function``, and raise Limit in it from the hub, as a time limit does, once ``when()`` is true."""
    from greenlet import getcurrent

    from greenworker.green.backends import get_backend

    task = getcurrent()

    def limit():
        until(when)
        get_backend(POOL).run_soon(lambda: task.throw(Limit()))

    threading.Thread(target=limit).start()
    try:
        function()
    except Limit:
        return
    raise AssertionError("it was not interrupted")


def raises(kind, function):
    try:
        function()
    except kind as exc:
        return exc
    raise AssertionError(f"no {kind}")
