"""The task backend: what Django calls to validate and enqueue a task, and to read its result."""

from __future__ import annotations

import functools
import threading
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.module_loading import import_string

from greenworker.django import api, records
from greenworker.django.app import DjangoApp
from greenworker.django.task import DjangoTask, keeps_results
from greenworker.errors import ResultsAwayError
from greenworker.results.store import is_final

OPTIONS = ("broker", "results", "config")  # as the arguments of App

_app_for = functools.cache(DjangoApp)  # Django creates a backend for each thread, but they share the connections


class Backend(api.BaseTaskBackend):  # type: ignore[misc]
    """Sends Django's tasks to ``greenworker worker``. Raises ImproperlyConfigured for invalid ``OPTIONS``."""

    supports_defer = True
    supports_async_task = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        self.app = project_app(self.options)

    @property
    def supports_get_result(self) -> bool:
        return keeps_results(self.app.settings)

    def validate_task(self, task: Any) -> None:
        """Validate and register a task. Django calls this whenever one is defined."""
        super().validate_task(task)
        self.app.add(task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Send a task, and return its TaskResult once the broker has confirmed it.

        Raises the same errors as ``Task.apply_async``, and ResultsError if the result store is unavailable.
        """
        self.validate_task(task)
        result = records.result_of(task, str(uuid.uuid4()), records.escape({"args": args, "kwargs": kwargs}))
        records.update(result, backend=self.alias, enqueued_at=timezone.now())
        if self.supports_get_result:
            self._store(result)
        self.app.send_task(
            task.module_path,
            records.escape(result.args),
            records.escape(result.kwargs),
            task_id=result.id,
            queue=task.queue_name,
            priority=self.app.priority_of(task),
            eta=task.run_after and task.run_after.astimezone(),
            headers={records.HEADER: records.call_of(result)},
        )
        api.signals.task_enqueued.send(type(self), task_result=result)
        return result

    def _store(self, result: Any) -> None:
        """Store a new task's record and wait for that. Written later, it could overwrite the worker's."""
        store, stored, timeout = self.app.result_store, threading.Event(), self.app.settings.broker.publish_timeout
        if not store.full:
            store.store(records.record_of(result), stored.set)
            if stored.wait(self.app.outage_timeout or timeout):
                return
        raise ResultsAwayError(
            f"task {result.task.module_path} was not enqueued, because the result store ([results] url) is "
            f"unavailable: {store.fault or 'it does not answer'}"
        )

    def get_result(self, result_id: str) -> Any:
        """Return a task's TaskResult. Raises TaskResultDoesNotExist, or ResultsError if the store is unavailable."""
        if not self.supports_get_result:
            raise NotImplementedError(
                f'TASKS["{self.alias}"] keeps no results: set "results" in its OPTIONS to the URL of Redis'
            )
        outcome = self.app.results.get(str(result_id))  # first, so that the record is at least as recent
        record = self.app.results.get(records.record_id(result_id))
        if record is None:
            raise api.exceptions.TaskResultDoesNotExist(result_id)
        name = record.result["task"]
        if name not in self.app.tasks:
            self.app.import_tasks()
        task = self.app.tasks.find(name)
        if not isinstance(task, DjangoTask):
            raise api.exceptions.TaskResultDoesNotExist(f"{result_id}: {self.app.tasks.unknown(name)}")
        result = records.result_of(task.definition, str(result_id), record.result)
        if outcome is not None and is_final(outcome):
            records.finish(result, outcome, record.result)
        return result


def project_app(options: Mapping[str, Any]) -> DjangoApp:
    """Return the App for a backend with these ``OPTIONS``. Raises ImproperlyConfigured."""
    if unknown := set(options).difference(OPTIONS):
        raise ImproperlyConfigured(
            f"TASKS: expected the OPTIONS {', '.join(OPTIONS)}; got {', '.join(sorted(unknown))}"
        )
    queues: set[str] = set()
    for alias, params in our_aliases().items():
        if params.get("OPTIONS", {}) != options:
            raise ImproperlyConfigured(
                f'TASKS["{alias}"]: expected the same OPTIONS in all of greenworker\'s backends, since a worker has '
                "one broker; use QUEUES to separate tasks"
            )
        queues.update(params.get("QUEUES") or [api.base.DEFAULT_TASK_QUEUE_NAME])
    return _app_for(frozenset(queues), **dict(sorted(options.items())))


def our_aliases() -> dict[str, Any]:
    """Return the entries of ``TASKS`` that have this backend, or a subclass."""
    entries = getattr(settings, "TASKS", {}).items()
    return {alias: params for alias, params in entries if issubclass(import_string(params["BACKEND"]), Backend)}
