"""A Celery project on SQS. As a program, it sends ``sys.argv[2]`` tasks of the kind ``sys.argv[1]``."""

import os
import sys
import time

from celery import Celery

from tests.support.journal import note

app = Celery("project", broker="sqs://dummy:dummy@127.0.0.1:5000")
app.conf.broker_transport_options = {"is_secure": False, "region": "us-east-1", "visibility_timeout": 5}


def work(number, seconds):
    note(event="begin", id=number, pid=os.getpid())
    time.sleep(seconds)
    note(event="end", id=number, pid=os.getpid())


app.task(name="early")(work)
app.task(name="late", acks_late=True)(work)

if __name__ == "__main__":
    kind, count, seconds = sys.argv[1:]
    for number in range(int(count)):
        app.send_task(kind, [f"{kind}{number}", float(seconds)])
