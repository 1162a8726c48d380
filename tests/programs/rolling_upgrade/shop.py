"""A project whose tasks record the version that runs them. It is a Celery project, unless KIND says otherwise."""

import os
import time
from pathlib import Path
from urllib.request import urlopen

import greenworker
from tests.support.journal import note

# Right after a release, both have the same __version__. The old one is unpacked in this folder.
VERSION = "old" if Path(greenworker.__file__).resolve().is_relative_to(Path(__file__).resolve().parent) else "new"

if os.environ["KIND"] == "own":
    app = greenworker.App("shop")
else:
    from celery import Celery

    app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])


def work(self, needs=None, account=None):
    """Fail if ``needs`` names a file that does not exist."""
    if needs and not Path(needs).exists():
        raise KeyError(needs)
    note(id=self.request.id, event="start", version=VERSION)
    if account:
        time.sleep(0.5)
    note(id=self.request.id, event="end")
    return "done"


for name in ("plain", "paused", "limited", "metered", "debounced"):
    app.task(name=f"shop.{name}", bind=True)(work)
    app.task(name=f"shop.{name}.child", bind=True)(work)


@app.task(name="shop.retried", bind=True)
def retried(self):
    if not self.request.retries:
        raise self.retry(countdown=3)
    return work(self)


app.task(name="shop.mail", bind=True, rate_limit="20/s")(work)


@app.task(name="shop.notify")
def notify(host):
    urlopen(f"http://{host}/", timeout=20).close()
    return os.getpid()


@app.task(name="shop.compute")
def compute():
    """Block for long enough that 0.11.0 moves it to child processes, and return the process id."""
    until = time.process_time() + 0.5
    while time.process_time() < until:
        pass
    return os.getpid()


def import_pages(self):
    """Count pages until the file ``enough`` exists."""
    page = self.request.checkpoint or 0
    while not Path("enough").exists():
        note(id=self.request.id, event="start", version=VERSION, page=page)
        page += 1
        self.checkpoint(page)
        time.sleep(0.1)
    return page


for name in ("shop.import_pages", "shop.import_pages.child"):
    app.task(name=name, bind=True)(import_pages)
