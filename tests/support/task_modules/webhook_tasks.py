"""The apps of ``service_tasks``, with tasks for a customer's endpoint, and a receiver for breakers that give up."""

from __future__ import annotations

from greenworker.signals import breaker_gave_up
from tests.support.journal import note
from tests.support.task_modules import service_tasks


@breaker_gave_up.connect
def note_giving_up(sender, key, error, failing_since, **kwargs):
    note(gave_up=[sender, key, error], failing_since=failing_since.timestamp())


def deliver(account, event):
    service_tasks.call(account)
    note(delivered=event, to=account)


def fail_together(account):
    raise ExceptionGroup("unhandled errors in a TaskGroup", [ExceptionGroup("", [KeyError(account)]), OSError()])


def __getattr__(name):
    if name not in ("app", "celery"):
        raise AttributeError(name)
    app = globals()[name] = getattr(service_tasks, name)
    app.task(name="tests.webhook.deliver")(deliver)
    app.task(name="tests.webhook.together")(fail_together)
    return app
