from celery import Celery

app = Celery("project", broker="$url")
app.conf.worker_redirect_stdouts = False
app.conf.beat_schedule = {
    "entry": {"task": "project.note", "schedule": 1, "args": ("entry",)},
    "file": {"task": "project.note", "schedule": 1, "args": ("not this one",)},
    "fast": {"task": "project.note", "schedule": 0.5, "args": ("fast",)},
}


@app.task(bind=True, name="project.note")
def note(self, word):
    print(f"ran {word} {self.request.id}\n", end="", flush=True)


@app.on_after_configure.connect
def add(sender, **_):
    sender.add_periodic_task(1, note.s("code"))
