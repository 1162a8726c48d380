import threading

from greenworker import App

app, never = App("shop"), threading.Event()


@app.task(name="shop.add")
def add(x, y):
    return x + y


@app.task(name="shop.fail")
def fail():
    raise ValueError("no stock left")


@app.task(name="shop.wait")
def wait():
    never.wait(60)
