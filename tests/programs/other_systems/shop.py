import asyncio

from greenworker import App

app = App("shop")


@app.task
def add(x, y):
    return x + y


@app.task
async def double(x):
    await asyncio.sleep(0)
    return 2 * x


@app.task(bind=True, max_retries=3)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=1.5)
    return self.request.retries


@app.task(unique="by args for 1h")
def once():
    return "once"
