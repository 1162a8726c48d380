import json
import os

from celery import Celery

app = Celery("shop", broker=os.environ["BROKER"])
app.conf.update(json.loads(os.environ["SETTINGS"]))


@app.task(name="shop.parent")
def parent():
    child.delay()


@app.task(name="shop.child")
def child():
    pass
