import logging.config

import celery.app.trace  # noqa: F401 - as by the time that Django configures logging
from celery import Celery

app = Celery("shop")
logging.config.dictConfig({"version": 1})


@app.task(name="shop.divide")
def divide(number):
    return 1 / number
