"""An exception leaves a greenlet that was suspended before the examination, as Playwright's is at a time limit."""

import greenlet
from celery import Celery

from greenworker.watch.celery_runs import CeleryWatch

app = Celery(fixups=())
watch = CeleryWatch(in_tests=False)


def dispatch():
    greenlet.getcurrent().parent.switch()
    raise TimeoutError


def serve():
    dispatch()


dispatcher = greenlet.greenlet(serve)
dispatcher.switch()


@app.task
def resume():
    dispatcher.switch()


assert type(resume.apply().result) is TimeoutError
