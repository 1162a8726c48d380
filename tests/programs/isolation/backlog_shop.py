"""More for the Celery project of ``shop.py``, which notes the tasks that it receives."""

from celery import signals
from shop import begin, burn, task, wait_for_file

from tests.support.journal import note


@signals.task_received.connect
def received(request, **kwargs):
    note(event="received", id=request.id)


@task
def compute_after(self, seconds, gate):
    begin(self)
    wait_for_file(gate)
    burn(seconds)
