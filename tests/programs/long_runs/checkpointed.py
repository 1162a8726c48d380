"""Two long tasks, of which one can continue after a shutdown."""

import time

from greenworker import App

app = App("shop")


@app.task(bind=True)
def resumable(self):
    self.checkpoint(1)
    time.sleep(0.6)


@app.task
def plain():
    time.sleep(0.6)
