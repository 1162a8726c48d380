import asyncio
import os

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


@app.task(name="add")
async def add(x, y):
    await asyncio.sleep(0.01)
    return x + y


@app.task(name="calls")
def calls(x):
    return asyncio.run(add(x, 1))  # called directly, it is a coroutine function


@app.task(name="retries", bind=True)
async def retries(self):
    await asyncio.sleep(0)
    if self.request.retries < 2:
        raise self.retry(countdown=0)
    return self.request.retries


@app.task(name="soft", soft_time_limit=0.2)
async def soft():
    try:
        await asyncio.sleep(30)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task(name="hard", time_limit=0.2)
async def hard():
    await asyncio.sleep(30)
