import time

import httpx

from greenworker import App

app = App("own")


@app.task(name="tests.poll", bind=True)
def poll(self):
    time.sleep(0.05)
    self.retry(countdown=3_600, throw=False)


@app.task(name="tests.fetch")
async def fetch(url):
    async with httpx.AsyncClient(trust_env=False) as client:
        return (await client.get(url)).status_code
