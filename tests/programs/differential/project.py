"""A Celery project whose tasks follow the script in their arguments, and note what they and their hooks can see."""

import asyncio
import datetime
import json
import os

import celery
from celery import exceptions, signals

from greenworker.celery_compat import versions
from tests.support.celery_compat.generated_programs import build, show
from tests.support.journal import note

versions.NEWEST = max(versions.NEWEST, celery.VERSION[:2])  # test the fast path on a Celery that it would not trust yet

app = celery.Celery("project")
app.conf.update(json.loads(os.environ["SETTINGS"]))
OBSERVERS = os.environ["OBSERVERS"]

REQUEST_FIELDS = (
    "args", "called_directly", "group_index", "headers", "id", "ignore_result", "is_eager", "parent_id",
    "replaced_task_nesting", "retries", "root_id", "shadow", "task", "timelimit",
)  # fmt: skip
HOOKS = {"before_start": 0, "on_success": 1, "on_retry": 1, "on_failure": 1, "after_return": 2}  # where the id is
SIGNALS = "task_prerun", "task_success", "task_retry", "task_failure", "task_postrun"


VALUES = {
    "none": lambda: None,
    "number": lambda: 7,
    "text": lambda: 'it\'s "café"\n100%',
    "long": lambda: "x" * 3000,
    "nested": lambda: {"rows": [(1, {"a": [[2]]})]},
    "date": lambda: datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC),
    "unserializable": lambda: Unserializable(),
}
ERRORS = {
    "value": lambda: ValueError("bad\n100%"),
    "os": lambda: FileNotFoundError(2, "No such file"),
    "ignore": lambda: exceptions.Ignore(),
    "cancelled": lambda: asyncio.CancelledError(),
    "generator": lambda: GeneratorExit("now"),
}


class Unserializable:
    def __repr__(self):
        return "Unserializable()"

    def __reduce__(self):
        raise TypeError("not this one")


def observe(subject, kind, **fields):
    note(subject=subject, kind=kind, fields={name: show(value) for name, value in fields.items()})


def follow(task, args, script):
    """Run a script. Leave ``request`` alone unless it says otherwise, because the fast path notices its use."""
    subject = script["id"]
    observe(subject, "body", args=args)
    for action, *details in script.get("steps", ()):
        match action, details:
            case "request", []:
                observe(subject, "request", **{name: getattr(task.request, name, None) for name in REQUEST_FIELDS})
            case "event", []:
                task.send_event("task-progress", done=1)
            case "state", []:
                task.update_state(state="PROGRESS", meta={"done": 1})
            case "send", [node]:
                build(app, node).delay()
            case "call", [node]:
                build(app, node)()
            case "retry", [] if not task.request.retries:
                raise task.retry(countdown=0, exc=ERRORS["value"]())
            case "replace", [node]:
                return task.replace(build(app, node))
            case "raise", [name]:
                raise ERRORS[name]()
            case "return", [name]:
                return VALUES[name]()
    return subject


def hook(name):
    def note_hook(task, *values):
        observe(values[HOOKS[name]], name, outcome=values[: HOOKS[name]], args=values[HOOKS[name] + 1])

    return note_hook


def note_signal(sender, signal, **values):
    if not sender.name.startswith("celery."):
        known = {name: values.get(name) for name in ("args", "result", "retval", "state", "exception")}
        observe(values.get("task_id") or sender.request.id, signal.name, **known)


if OBSERVERS == "signals":
    for name in SIGNALS:
        getattr(signals, name).connect(note_signal)
Base = type("Base", (celery.Task,), {name: hook(name) for name in HOOKS if OBSERVERS == "hooks"})


class Wrapped(Base):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


OPTIONS = {
    "plain": {},
    "late": {"acks_late": True, "reject_on_worker_lost": True},
    "quiet": {"ignore_result": True},
    "brief": {"resultrepr_maxsize": 20},
    "wrapped": {"base": Wrapped},
}
for name, options in OPTIONS.items():

    @app.task(name=name, bind=True, **{"base": Base, **options})
    def scripted(self, *args, script):
        return follow(self, args, script)
