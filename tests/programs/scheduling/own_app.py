"""Tasks of greenworker's own App that wait for the result of another task."""

from greenworker import App
from tests.support.journal import note

app = App("own_app")


@app.task(name="tests.light")
def light():
    return 1


@app.task(name="tests.ask")
def ask():
    light.delay().get(timeout=25)
    note(event="answered")


@app.task(name="tests.ask_async")
async def ask_async():
    result = await light.adelay()
    await result.aget(timeout=25)
    note(event="answered")
