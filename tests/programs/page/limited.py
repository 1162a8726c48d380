"""Tasks that only one worker of a fleet knows. Their limits come from its INI file."""

import time
from contextlib import suppress
from urllib.error import HTTPError
from urllib.request import urlopen

from tests.support.tasks import app


def call(host):
    with suppress(HTTPError):
        urlopen(f"http://{host}/", timeout=60).close()


def for_customer(customer):
    pass


for name in "busy", "paused", "spent":
    app.task(name=f"limited.{name}")(call)
for name in "hourly", "daily", "per_customer":
    app.task(name=f"limited.{name}")(for_customer)


@app.task(name="limited.capped")
def capped(customer):
    time.sleep(600)


@app.task(name="limited.ordered", bind=True)
def ordered(self, customer):
    raise self.retry(countdown=3_000)
