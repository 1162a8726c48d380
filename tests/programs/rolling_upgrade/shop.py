"""A project whose tasks record the version that runs them. It is a Celery project, unless KIND says otherwise."""

import os
import time
from pathlib import Path

import greenworker
from tests.support.journal import note

if os.environ["KIND"] == "own":
    app = greenworker.App("shop")
else:
    from celery import Celery

    app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def work(self, needs=None, account=None):
    """Fail if ``needs`` names a file that does not exist."""
    if needs and not Path(needs).exists():
        raise KeyError(needs)
    note(id=self.request.id, event="start", version=greenworker.__version__)
    if account:
        time.sleep(0.5)
    note(id=self.request.id, event="end")
    return "done"


for name in ("plain", "paused", "limited", "metered"):
    app.task(name=f"shop.{name}", bind=True)(work)
    app.task(name=f"shop.{name}.child", bind=True)(work)
