from celery import Task
from proj.app import app
from proj.base import Noted, note


class Send(Noted):
    name = "mail.send"
    ignore_result = True

    def __init__(self):
        self.sent = 0

    def run(self, to, text=""):
        self.sent += 1
        return [to, text, self.sent, self.max_retries, self.request.retries]


app.register_task(Send())


class InContext(Task):
    inside = False

    def __call__(self, *args, **kwargs):
        self.inside = True
        try:
            return super().__call__(*args, **kwargs)
        finally:
            self.inside = False


@app.task(base=InContext, bind=True, name="mail.inside")
def inside(self, x):
    note("inside", self.request.id, x, self.inside, self.request.called_directly)
