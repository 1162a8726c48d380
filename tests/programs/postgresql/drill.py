"""Tasks for the drill. Each run that ends is noted."""

import time

from greenworker import App
from tests.support.journal import note

app = App("drill")


def work(number=0, seconds=0.0):
    time.sleep(seconds)
    note(event="end", number=number)
    return number


for name in ("work", "limited", "tick"):
    app.task(name=f"drill.{name}")(work)


@app.task(name="drill.retried", bind=True)
def retried(self, number, seconds):
    if self.request.retries < 2:
        raise self.retry(countdown=seconds)
    return work(number)
