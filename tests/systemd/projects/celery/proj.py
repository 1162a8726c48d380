"""A Celery project. As a program, it is the web process."""

import os

from celery import Celery

BROKER = os.environ.get("SHOP_BROKER", "redis://127.0.0.1:7391/1")
app = Celery("proj", broker=BROKER, backend=BROKER)


@app.task(name="add")
def add(x, y):
    return x + y


if __name__ == "__main__":
    print(add.delay(2, 3).get(timeout=30))
