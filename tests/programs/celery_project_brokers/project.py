import os

from celery import Celery

folder = os.environ["FOLDER"]
app = Celery("shop", broker=f"sqla+sqlite:///{folder}/broker.db", backend=f"file://{folder}/results")


@app.task(name="shop.add")
def add(x, y):
    return x + y
