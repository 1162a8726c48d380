import asyncio
import logging
import threading

from greenworker.app.context import TaskContext, running
from greenworker.execution.coroutines import CoroutineRunner
from tests.programs.coroutines.common import LIB
from tests.support.polling import wait_until


class Timer:
    def call_later(self, delay, call):
        entry = threading.Timer(delay / 20, call)
        entry.daemon = True
        entry.start()
        return entry


lines = []


class Lines(logging.Handler):
    def emit(self, record):
        lines.append(record.getMessage())


logging.getLogger("greenworker").addHandler(Lines())
runner = CoroutineRunner(LIB, Timer(), 0.1)


def fetch():
    wait_until(lambda: len(lines) > 0)


async def forgets_to_await():
    await asyncio.sleep(0)
    fetch()


# This program is run from a string, and such code is taken to be generated.
forgets_to_await.__code__ = forgets_to_await.__code__.replace(co_filename="/shop/tasks.py")


def go():
    with running(TaskContext(id="7", task="shop.fetch")):
        runner.run(forgets_to_await())


thread = threading.Thread(target=go)
thread.start()
thread.join(10)
wait_until(lambda: len(lines) == 2)
assert lines[0].startswith("No async task has run for 0."), lines
assert ": task shop.fetch[7] is at /shop/tasks.py:" in lines[0] and "(forgets_to_await), in " in lines[0], lines
assert lines[1].startswith("Async tasks are running again after "), lines
runner.stop()
