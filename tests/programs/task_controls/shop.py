"""A Celery project whose tasks record when they start and end. With ``until``, they wait for that file."""

import os
import time

from celery import Celery

from tests.support.journal import note

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ.get("BACKEND"))


def work(self, until=None, seconds=0.0):
    note(id=self.request.id, event="start", pid=os.getpid(), routing_key=self.request.delivery_info["routing_key"])
    time.sleep(seconds)
    while until and not os.path.exists(until):
        time.sleep(0.02)
    note(id=self.request.id, event="end")


app.task(name="shop.other", bind=True)(work)
app.task(name="shop.mail.early", bind=True)(work)
app.task(name="shop.mail.late", bind=True, acks_late=True)(work)
app.task(name="shop.mail.child", bind=True)(work)
app.task(name="shop.mail.metered", bind=True, rate_limit="1/m")(work)
app.task(name="shop.limited", bind=True, max_running=3)(work)
app.task(name="shop.report[daily]", bind=True)(work)
