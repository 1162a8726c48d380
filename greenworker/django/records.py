"""Django's TaskResult, and how it is kept in the result store.

It takes two entries. The task's ordinary result says how it ended, also if the worker ended it: at a time limit, by a
revoke, or as a poison message. A record beside it holds the call and its attempts. The record of a call that was not
sent because of ``unique`` names the equal task in ``duplicate_of``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from traceback import format_exception
from typing import Any

from django.conf import settings
from django.utils import timezone

from greenworker.django import api
from greenworker.protocol.results import SUCCESS, ResultMeta

HEADER = "django"  # the message header that holds ``call_of``
RECORD_STATE = "DJANGO"  # not a final state, so that each attempt can overwrite the record
Status = api.base.TaskResultStatus


def record_id(task_id: str) -> str:
    """Return the id under which a task's record is stored."""
    return f"{task_id}.django"


def call_of(result: Any) -> dict[str, Any]:
    """Return what a worker needs, besides the task's name and arguments, to rebuild a new TaskResult."""
    task = result.task
    return {
        "backend": result.backend,
        "queue_name": task.queue_name,
        "priority": int(task.priority),
        "run_after": _text(task.run_after),
        "enqueued_at": _text(result.enqueued_at),
    }


def record_of(result: Any) -> ResultMeta:
    """Return the record to store for a TaskResult."""
    record = {
        **call_of(result),
        "task": result.task.module_path,
        "args": escape(result.args),
        "kwargs": escape(result.kwargs),
        "started_at": _text(result.started_at),
        "last_attempted_at": _text(result.last_attempted_at),
        "worker_ids": result.worker_ids,
        "errors": [(error.exception_class_path, error.traceback) for error in result.errors],
        "ready": result.status == Status.READY,  # also while it waits for a retry
        "failed": result.status == Status.FAILED,  # so the last of the errors is final
    }
    run_after = result.task.run_after
    wait = 0.0 if run_after is None else max(0.0, run_after.timestamp() - datetime.now(UTC).timestamp())
    return ResultMeta(record_id(result.id), RECORD_STATE, record, extra_ttl=wait)


def amended(record: ResultMeta, **fields: Any) -> ResultMeta:
    """Return a copy of a record with these fields."""
    return replace(record, result={**record.result, **fields})


def unsent(record: ResultMeta, exc: Exception) -> ResultMeta:
    """Return the record of a task whose sending failed. If it did reach the broker, its worker overwrites this."""
    return amended(record, unsent=True, errors=[(_class_path(exc), "".join(format_exception(exc)))])


def _status(record: Mapping[str, Any]) -> Any:
    if record.get("unsent"):
        return Status.FAILED
    return Status.RUNNING if record.get("worker_ids") and not record.get("ready") else Status.READY


def result_of(task: Any, task_id: str, record: Mapping[str, Any]) -> Any:
    """Return an unfinished TaskResult of Django's ``task``. Only ``args`` and ``kwargs`` are required in ``record``."""
    options = {name: record.get(name) for name in ("backend", "queue_name", "priority")}
    options = {name: value for name, value in options.items() if value != getattr(task, name)}
    options["run_after"] = _time(record.get("run_after"))
    if any(value is not None for value in options.values()):  # ``using`` validates the task again, which is slow
        task = task.using(**options)
    return api.base.TaskResult(
        task=task,
        id=task_id,
        status=_status(record),
        enqueued_at=_time(record.get("enqueued_at")),
        started_at=_time(record.get("started_at")),
        last_attempted_at=_time(record.get("last_attempted_at")),
        finished_at=None,
        args=unescape(record["args"]),
        kwargs=unescape(record["kwargs"]),
        backend=task.backend,
        errors=[
            api.base.TaskError(exception_class_path=path, traceback=text) for path, text in record.get("errors", ())
        ],
        worker_ids=list(record.get("worker_ids", ())),
    )


def finish(result: Any, outcome: ResultMeta, record: Mapping[str, Any] | None = None) -> None:
    """Complete a TaskResult with the task's final result. ``record`` is the one that it was read from."""
    update(result, finished_at=_for_django(outcome.date_done or timezone.now()))
    if outcome.status == SUCCESS:
        update(result, status=Status.SUCCESSFUL, _return_value=unescape(outcome.result))  # it has no public setter
        return
    update(result, status=Status.FAILED)
    # A recorded error is exact, while a stored exception may not be possible to rebuild.
    if record is None or not record.get("failed", bool(result.errors)):
        add_error(result, outcome.result, outcome.traceback)


def add_error(result: Any, exc: BaseException, traceback: str | None) -> None:
    """Append ``exc`` to the errors of a TaskResult."""
    path = _class_path(exc)
    result.errors.append(api.base.TaskError(exception_class_path=path, traceback=traceback or f"{path}: {exc}\n"))


def _class_path(exc: BaseException) -> str:
    return f"{type(exc).__module__}.{type(exc).__qualname__}"


def update(result: Any, **fields: Any) -> None:
    """Set fields of a TaskResult, which is frozen for everyone but its backend."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def escape(value: Any) -> Any:
    """Keep kombu from decoding ``{"__type__": ..., "__value__": ...}``, by putting a ~ before the first key."""
    return _rename_markers(value, lambda key: f"~{key}")


def unescape(value: Any) -> Any:
    """Undo ``escape``."""
    return _rename_markers(value, lambda key: key.removeprefix("~"))


def _rename_markers(value: Any, rename: Callable[[str], str]) -> Any:
    if isinstance(value, list | tuple):
        return [_rename_markers(each, rename) for each in value]
    if not isinstance(value, dict):
        return value
    is_markup = len(value) == 2 and "__value__" in value
    return {
        rename(key) if is_markup and str(key).lstrip("~") == "__type__" else key: _rename_markers(each, rename)
        for key, each in value.items()
    }


def _text(time: datetime | None) -> str | None:
    if time is None:
        return None
    aware = time.astimezone() if time.tzinfo is None else time
    return aware.isoformat()


def _time(text: str | None) -> datetime | None:
    return None if text is None else _for_django(datetime.fromisoformat(text))


def _for_django(time: datetime) -> datetime:
    """Return ``time`` as ``timezone.now()`` would: in UTC, or naive and local without USE_TZ."""
    return time.astimezone(UTC) if settings.USE_TZ else time.astimezone().replace(tzinfo=None)
