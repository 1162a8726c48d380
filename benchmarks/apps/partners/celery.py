"""The Celery app."""

import os

from celery import Celery

MODULES = os.environ["BENCH_MODULES"].split()

app = Celery("partners", broker=os.environ["BENCH_BROKER"], include=[*MODULES, f"{__package__}.prices"])
