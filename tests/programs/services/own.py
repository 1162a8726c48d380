import httpx

from greenworker import App

app = App("own")


@app.task(name="tests.fetch")
async def fetch(url):
    async with httpx.AsyncClient(trust_env=False) as client:
        return (await client.get(url)).status_code
