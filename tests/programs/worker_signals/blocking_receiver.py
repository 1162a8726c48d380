import threading

from greenworker import App
from greenworker.signals import worker_shutting_down

app, never = App("shop"), threading.Event()


@app.task(name="shop.long")
def long():
    print("long: started", flush=True)
    never.wait(60)


@worker_shutting_down.connect
def leave_the_load_balancer(how, **kwargs):
    print("leaving:", how, flush=True)
    never.wait(60)
