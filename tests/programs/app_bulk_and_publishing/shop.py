import time
from pathlib import Path

from greenworker import App
from tests.support.journal import note
from tests.support.polling import wait_until

app = App("shop")


@app.task(name="shop.tick", ignore_result=True)
def tick(stop):
    while not Path(stop).exists():
        note(event="tick")
        time.sleep(0.01)


@app.task(name="shop.spread", ignore_result=True)
def spread(number, go):
    note(event="ready")
    wait_until(Path(go).exists, 60)
    note(event="go")
    child.delay(number)
    note(event="sent")


@app.task(name="shop.child", ignore_result=True)
def child(number):
    note(event="child", number=number)
