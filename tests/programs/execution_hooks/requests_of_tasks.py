"""Tasks that ask for a retry, or to be ignored, from inside a TaskGroup or from ``before_start``."""

import asyncio

from greenworker import App, Ignore, Reject, Task
from tests.support.journal import note

app = App("requests")


def error_named(task, name):
    if name == "retry":
        raise task.retry(countdown=0)
    raise {"ignore": Ignore, "reject": Reject, "outage": ConnectionError, "bug": KeyError}[name]()


class Checked(Task):
    def before_start(self, task_id, args, kwargs):
        if not self.request.retries:
            error_named(self, args[0])


OPTIONS = {"bind": True, "autoretry_for": (ConnectionError,), "default_retry_delay": 0}


@app.task(name="tests.gather", **OPTIONS)
async def gather(self, *names):
    async def part(name):
        error_named(self, name)

    if not self.request.retries:
        async with asyncio.TaskGroup() as group:
            for name in names:
                group.create_task(part(name))
    return "retried"


@app.task(name="tests.checked", base=Checked, **OPTIONS)
def checked(self, name):
    note(event="body", retries=self.request.retries)
    return "retried"
