import os

from celery import Celery
from celery.beat import Scheduler


class Reloading(Scheduler):
    """Reads its entries again in ``sync``, and so forgets which of them are due."""

    def sync(self):
        print("synced\n", end="", flush=True)


app = Celery("project", broker=os.environ["BROKER"])
app.conf.worker_redirect_stdouts = False
app.conf.beat_scheduler = Reloading
app.conf.beat_schedule = {"often": {"task": "often", "schedule": 0.1}}
