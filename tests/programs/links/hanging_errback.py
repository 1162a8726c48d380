import logging
import threading
import time

from greenworker.base.clock import SystemClock
from greenworker.execution.interruption import TimedCalls
from greenworker.execution.links import LinkBuilder
from greenworker.execution.outcome import Failed
from greenworker.worker.timer import HeapTimer
from tests.support.execution.fakes import RecordingResults, make_app, make_request
from tests.support.patched import POOL
from tests.support.pool.pool_scenes import started_pool

app, called, ended = make_app(), [], []


@app.task(name="hangs")
def hangs(request, exc, traceback):
    try:
        threading.Event().wait(60)
    except Exception:
        called.append("swallowed")


@app.task(name="next")
def after(request, exc, traceback):
    called.append(request.id)


timer = HeapTimer(SystemClock())
timer.start()
errbacks = TimedCalls(timer, 0.2, limits=True)
links = LinkBuilder(app, RecordingResults(), clock=SystemClock(), errbacks=errbacks)
errbacks = [hangs.app.tasks[name].s() for name in ("hangs", "next")]


def job(run):
    if run.subject != "innocent":
        request = make_request(app=app, task_id=run.subject, errbacks=errbacks)
        request.run = run
        links.of(request, Failed(ValueError("wrong"), ""))
    run.interruptible = True  # as a body is
    time.sleep(0.05)
    ended.append(run.subject)


jobs = started_pool(POOL, 10)
logging.disable(logging.ERROR)
began = time.monotonic()
names = [f"id-{number}" for number in range(10)]
for name in [*names, *["innocent"] * 10]:
    jobs.submit(job, name)
assert jobs.join(10) and time.monotonic() - began < 5
assert sorted(called) == names, called
assert sorted(ended) == [*names, *["innocent"] * 10], ended
timer.stop()
jobs.stop()
print("passed")
