import asyncio
import time
from pathlib import Path

from greenworker import App

app = App("jobs")


@app.task
def add(x, y):
    return x + y


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True)
def parent_id(self):
    return self.request.parent_id


def steps(self, gate, retries=0):
    """Report a step, wait until the file ``gate`` exists, and fail after the retries, if there are any."""
    self.update_state(state="PROGRESS", meta={"current": 1, "total": 4, "file": "<b>secret"})
    while not Path(gate).exists():
        time.sleep(0.01)
    if retries:
        raise self.retry(exc=LookupError("no stock"), countdown=0, max_retries=retries)
    return "done"


async def send_and_wait():
    results = await asyncio.gather(*(parent_id.adelay() for _ in range(6)))
    late = await add.aapply_async((1, 2), countdown=30)
    await late.arevoke()
    return await asyncio.gather(*(result.aget(20) for result in results))


def with_on_message():
    seen = []
    parent_id.delay().get(20, on_message=seen.append)
    return seen[-1]["result"]


async def awaits():
    on_shared_loop = await send_and_wait()
    in_thread = await asyncio.to_thread(asyncio.run, send_and_wait())
    return [*on_shared_loop, *in_thread, with_on_message(), await asyncio.to_thread(with_on_message)]


for isolation in "green", "process":
    app.task(name=f"jobs.steps_{isolation}", bind=True, isolation=isolation)(steps)
    app.task(name=f"jobs.awaits_{isolation}", isolation=isolation)(awaits)
