from celery import shared_task
from proj.base import Noted, note


@shared_task(base=Noted)
def add(x, y):
    return x + y


@shared_task(base=Noted, bind=True)
def fails(self, text):
    raise ValueError(text)


@shared_task(base=Noted, bind=True)
def flaky(self):
    if not self.request.retries:
        raise self.retry(exc=KeyError("again"))
    return self.request.retries


@shared_task(base=Noted, bind=True)
def gives_up(self):
    raise self.retry(exc=KeyError("again"))


@shared_task(bind=True)
def sends_another(self):
    note("sent", self.request.id, add.delay(1, y=1).id != self.request.id)
