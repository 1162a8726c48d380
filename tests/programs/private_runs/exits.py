"""Tasks that set a tenant, and do not get to reset it."""

import builtins
import contextvars
import threading

from celery import Task
from project import app, meet

variable = contextvars.ContextVar("tenant", default=None)
local = threading.local()


class Exiting(Task):
    def on_failure(self, exc, task_id, args, kwargs, einfo):
        if isinstance(exc, LookupError):
            raise SystemExit(1)


@app.task(name="exits", base=Exiting)
def exits(tenant, error):
    variable.set(tenant)
    local.tenant = tenant
    raise getattr(builtins, error)


@app.task(name="reads_tenant")
def reads_tenant(name, batch):
    meet(name, batch, "started")
    return [variable.get(), getattr(local, "tenant", None)]
