"""A Celery project whose handler on the logger ``celery`` sends an alert for each error."""

import logging
import os

from celery import Celery, signals
from celery.worker.control import control_command

app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BROKER"])


class Alerts(logging.Handler):
    def emit(self, record):
        os.write(1, f"ALERT {record.getMessage()}\n".encode())


@signals.after_setup_logger.connect
def add_alerts(**kwargs):
    logging.getLogger("celery").addHandler(Alerts(logging.ERROR))


@control_command()
def broken(state):
    raise KeyError("a broken command")


if "CRASH" in os.environ:
    from greenworker.consumer.consumer import Consumer

    Consumer.run = lambda self: 1 / 0
