import uuid

from celery import Celery
from celery.backends.base import BaseBackend


class Backend(BaseBackend):
    def _get_task_meta_for(self, task_id):
        return {"task_id": str(uuid.UUID(task_id)), "status": "PENDING", "result": None}


app = Celery("strict", backend=f"{__name__}:Backend")
