import logging
import threading
import time

from greenworker import App, Task
from greenworker.base.clock import SystemClock
from greenworker.execution.middleware.hooks import HookRunner, Hooks
from greenworker.execution.outcome import Succeeded
from greenworker.worker.timer import HeapTimer
from tests.support.execution.fakes import make_request
from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

never = threading.Event()


class Hangs(Task):
    def before_start(self, *told):
        told[0] == "quick" or never.wait(60)

    def on_success(self, *told):
        never.wait(60)


app = App("tests")
app.task(base=Hangs, name="tests.hangs")(lambda: None)
timer = HeapTimer(SystemClock())
timer.start()
hooks = Hooks(app.tasks, HookRunner(timer, None, limits=True, timeout=0.2))
ended = []


def job(run):
    request = make_request(app=app, task="tests.hangs", task_id=run.subject)
    request.run = run
    hooks.before_run(request)
    time.sleep(0.05)  # the body: nothing meant for a hook may come here
    hooks.after_run(request, Succeeded(None))
    ended.append((run.subject, run.interruptible))


jobs = started_pool(POOL, 50)
logging.disable(logging.ERROR)
began = time.monotonic()
for number in range(50):
    jobs.submit(job, "quick" if number % 2 else f"id-{number}")
assert jobs.join(10) and time.monotonic() - began < 5
assert len(ended) == 50 and not any(interruptible for _, interruptible in ended)
timer.stop()
jobs.stop()
print("passed")
