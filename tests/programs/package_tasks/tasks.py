"""One of Django's tasks, both for an installed package and for the project."""

import time

from greenworker.django.api import base
from tests.support.journal import note


@base.task
def index(seconds):
    note(event="start")
    time.sleep(seconds)
    note(event="end")
