import os
import uuid

from celery import Celery, signals
from celery.backends.cache import CacheBackend
from celery.worker import state as worker_state
from celery.worker.control import control_command
from django.conf import settings  # noqa: F401 - lazy, and raises when it is evaluated


def say(text):
    os.write(1, f"{text}\n".encode())


class UuidBackend(CacheBackend):
    def _get_task_meta_for(self, task_id):
        try:
            return super()._get_task_meta_for(str(uuid.UUID(task_id)))
        finally:
            say(f"backend asked for {task_id}")


app = Celery("proj", broker=os.environ["BROKER"], backend="proj:UuidBackend+memory://")


@control_command()
def change_prefetch(state, method, n):
    getattr(state.consumer.qos, method)(n)
    return state.consumer.qos.value


@control_command()
def services(state):
    return "the project's"


@control_command()
def pause(state, queue):
    return f"the project has paused {queue}"


@signals.worker_ready.connect
def load_canceled(**kwargs):
    worker_state.revoked.add(str(uuid.UUID(int=1)))


@signals.task_revoked.connect
def revoked(request, **kwargs):
    say(f"revoked {request.id}")


@app.task
def is_revoked(task_id):
    say(f"is_revoked {task_id} {task_id in worker_state.revoked}")


@app.task
def report_running():
    active = [request.id for request in worker_state.active_requests]
    say(f"running {app.current_task.request.id} among {active}")
