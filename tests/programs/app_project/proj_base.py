import json
import os

from celery import Task


def note(what, task_id, *told):
    notes = os.open(os.environ["NOTES"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(notes, (json.dumps([task_id, what, *told]) + "\n").encode())
    os.close(notes)


class Noted(Task):
    default_retry_delay = 0
    max_retries = 1

    def before_start(self, task_id, args, kwargs):
        note("before_start", task_id, list(args), kwargs, self.request.id == task_id)

    def on_success(self, retval, task_id, args, kwargs):
        note("on_success", task_id, retval, list(args), kwargs)

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        note("on_failure", task_id, repr(exc), list(args), kwargs, str(exc) in einfo.traceback)

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        note("on_retry", task_id, repr(exc), list(args), kwargs, str(exc) in einfo.traceback)

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        note("after_return", task_id, status, repr(retval), list(args), kwargs)
