"""A Celery project that was written for RabbitMQ: rpc results, a broadcast queue, and a queue with two bindings."""

import os

from celery import Celery
from kombu import Exchange, Queue, binding
from kombu.common import Broadcast

app = Celery("routed", broker=os.environ["BROKER"], backend=os.environ.get("BACKEND"))
shop = Exchange("shop", type="topic")
orders = Queue("orders", [binding(shop, "order.#"), binding(shop, "refund.*")])
app.conf.task_queues = [Queue("celery"), Broadcast("all"), orders]


@app.task(name="note")
def note(text):
    with open("notes", "a") as file:
        print(text, file=file)
    return text


def send():
    for key in "refund.a.b", "order.a.b", "refund.a":
        note.apply_async([key], exchange="shop", routing_key=key, declare=[])
    note.apply_async(["all"], queue="all")
    if os.environ.get("BACKEND"):
        assert note.delay("all").get(timeout=30) == "all"
