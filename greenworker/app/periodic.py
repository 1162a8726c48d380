"""Periodic tasks: named calls with a schedule. They are defined here and sent by greenworker/worker/beat."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import cast

from greenworker.app import workflow
from greenworker.app.client import Client
from greenworker.app.options import SendOptions, check_names
from greenworker.app.send import workflows
from greenworker.app.send.messages import send_options
from greenworker.app.send.routes import DESTINATION_KEYS, route
from greenworker.app.signature import Callee, Signature
from greenworker.base.records import record
from greenworker.broker.publisher import Outgoing
from greenworker.schedules import Schedule, as_schedule
from greenworker.settings.named import MAX_NAME_BYTES

_SET_BY_BEAT = ("countdown", "eta", "task_id")


@record
class PeriodicTask:
    """A call to send on a schedule. ``location`` shows users where it is defined.

    A call that fell due while no beat was running is still sent if it is at most ``catch_up_limit`` seconds late.
    """

    name: str
    call: Signature
    schedule: Schedule
    location: str
    catch_up_limit: float | None = None

    def messages(self, app: Client, at: datetime) -> Sequence[Outgoing]:
        """Return the messages for the due time ``at``. Errors from the project's code propagate."""
        if self.call.subtask_type is not None:
            return workflows.messages(app, self.call, (), {"task_id": task_id(self.name, at)})
        args, kwargs, options = self.call.merged()
        return app.prepare_all(self.call.task, args, kwargs, {**options, "task_id": task_id(self.name, at)})

    def destination(self, app: Client) -> str:
        """Return where the call goes, or the first task of a workflow. Errors from the project's code propagate."""
        name = self.call.task
        args, kwargs, options = self.call.merged()
        if self.call.subtask_type is not None:
            first = next(workflow.first_tasks(workflow.normalize(self.call)))
            name, args, kwargs, options = first["task"], first["args"], first["kwargs"], first["options"]
        routed = route(app.router, app.settings.routes, name, args, kwargs, options)
        given = {key: options[key] for key in DESTINATION_KEYS if key in options}
        merged = send_options(name, app.tasks.find(name), cast(SendOptions, given), routed)
        if merged.get("exchange") and not merged.get("queue"):
            return f"{merged['exchange']} {merged.get('routing_key') or ''}"
        return merged.get("queue") or merged.get("routing_key") or app.settings.task.default_queue


def task_id(name: str, at: datetime) -> str:
    """Return the task id for one due time. It is the same on all nodes, so duplicates can be detected."""
    return f"{name}:{at.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"


@record
class ProjectScheduler(PeriodicTask):
    """A project's own scheduler, which sends its entries itself. ``call.task`` is the name of its class.

    It is never due. It counts as a periodic task so that a lease covers it, and exactly one node runs it.
    """

    def run(self, wait: Callable[[float], bool]) -> None:
        """Send what is due, and call ``wait`` with the seconds to pause, until that returns False."""
        raise NotImplementedError

    def destination(self, app: Client) -> str:
        """Return the default queue, because only the scheduler knows its entries."""
        return app.settings.task.default_queue


def new_periodic_task(
    app: Client,
    name: str,
    call: Callee | Signature | str,
    when: Schedule | str | float | timedelta,
    *,
    location: str,
    catch_up_limit: float | None = None,
) -> PeriodicTask:
    """See App.schedule."""
    where = f"periodic task {name!r}"
    if not isinstance(name, str) or not 0 < len(name.encode()) <= MAX_NAME_BYTES:
        raise ValueError(f"{where}: expected a name of 1 to {MAX_NAME_BYTES} bytes")
    signature = Signature(call, app=app)
    known = [option for option in SendOptions.__annotations__ if option not in _SET_BY_BEAT]
    check_names(where, signature.options, known)
    try:
        schedule = as_schedule(when)
    except ValueError as exc:
        raise ValueError(f"{where}: expected {exc}; got {when!r}") from None
    return PeriodicTask(name, signature, schedule, location, catch_up_limit)
