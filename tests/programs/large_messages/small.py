import resource
import time

resource.setrlimit(resource.RLIMIT_AS, (350_000_000, 350_000_000))
from greenworker import App
from tests.support.journal import note

app = App("small")


@app.task(name="small.takes", ignore_result=True)
def takes(text):
    time.sleep(0.02)
    note(event="end")
