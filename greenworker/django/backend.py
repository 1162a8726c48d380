"""The task backend: what Django calls to validate and enqueue a task, and to read its result."""

from __future__ import annotations

import functools
import threading
import uuid
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.utils import timezone
from django.utils.module_loading import import_string

from greenworker.app.send import on_commit
from greenworker.app.send.overrides import SendCall
from greenworker.broker.results.store import is_final
from greenworker.broker.transactions import Caller, joining
from greenworker.django import api, records
from greenworker.django.app import DjangoApp
from greenworker.django.task import DjangoTask, keeps_results
from greenworker.django.waiting import note_unfinished
from greenworker.errors import GreenworkerError, ResultsAwayError
from greenworker.protocol.results import ResultMeta

if TYPE_CHECKING:
    from greenworker.broker.postgresql.results import PostgresResults

APP_OPTIONS = ("broker", "results", "config", "database")  # as the arguments of DjangoApp
ON_COMMIT = "enqueue_on_commit"  # may differ between aliases
OPTIONS = (*APP_OPTIONS, ON_COMMIT)

_app_for = functools.cache(DjangoApp)  # Django creates a backend for each thread, but they share the connections


class Backend(api.BaseTaskBackend):  # type: ignore[misc]
    """Sends Django's tasks to ``greenworker worker``. Raises ImproperlyConfigured for invalid ``OPTIONS``.

    ``app`` is the App behind it, for ``app.history`` and ``app.control``.
    """

    supports_defer = True
    supports_async_task = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        self.app = project_app(self.options)

    @property
    def supports_get_result(self) -> bool:
        return keeps_results(self.app.settings)

    def check(self, **kwargs: Any) -> list[Any]:
        """Return an error for Django's system checks for each mistake in the settings. This opens no connection."""
        keys = [key for key in our_aliases().get(self.alias, ()) if key.lower() in OPTIONS]
        texts = [f'TASKS["{self.alias}"]["{key}"] has no effect: put "{key.lower()}" in its OPTIONS' for key in keys]
        warnings = [checks.Warning(text, id="greenworker.W001") for text in texts]
        if self.alias != next(iter(our_aliases()), self.alias):  # they all have the same settings
            return warnings
        where = f'TASKS["{self.alias}"]["OPTIONS"]'
        errors = [checks.Error(problem, obj=where, id="greenworker.E001") for problem in self.app.settings_problems()]
        return errors + warnings

    def validate_task(self, task: Any) -> None:
        """Validate and register a task. Django calls this whenever one is defined."""
        super().validate_task(task)
        self.app.add(task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Send a task, and return its TaskResult. Inside a transaction, it is sent only if that commits.

        Raises the same errors as ``Task.apply_async``, and ResultsError if the result store is unavailable. Inside a
        transaction, the commit raises those of the broker and the result store.
        """
        self.validate_task(task)
        self.app.ensure_files()
        result = records.result_of(task, str(uuid.uuid4()), records.escape({"args": args, "kwargs": kwargs}))
        records.update(result, backend=self.alias, enqueued_at=timezone.now())
        options = {
            "task_id": result.id,
            "queue": task.queue_name,
            "priority": self.app.priority_of(task),
            "eta": task.run_after and task.run_after.astimezone(),
            "headers": {records.HEADER: records.call_of(result)},
        }
        call = SendCall(task.module_path, records.escape(result.args), records.escape(result.kwargs), options)
        prepared, awaited = on_commit.PreparedCall(self.app, call), self._awaited_transactions()
        connection = self._broker_connection()
        if connection is not None and not prepared.is_unique and all(each is connection for each in awaited):
            self._send_joined(result, prepared, connection)
        else:
            on_commit.send_on_commit(
                awaited, functools.partial(self._send, result, prepared), task.module_path, result.id
            )
        return result

    def _broker_connection(self) -> Any:
        """Return this thread's connection to the database that is the broker, or None if tasks do not use it."""
        alias = self.app.joined_database()
        is_wanted = self.options.get(ON_COMMIT, True) and not self.app.settings.task.always_eager
        return connections[alias] if alias is not None and is_wanted else None

    def _has_results_in_broker(self) -> bool:
        return self.app.settings.results.url == self.app.settings.broker.url[0]

    def _send_joined(self, result: Any, call: on_commit.PreparedCall, connection: Any) -> None:
        """Write a task and its record in the caller's transaction, or in one of their own."""
        with joining(Caller(connection, is_broker=True)), transaction.atomic(connection.alias, savepoint=False):
            if self._has_results_in_broker():
                cast("PostgresResults", self.app.result_store).store_joined(records.record_of(result))
            elif self.supports_get_result:
                self._store(records.record_of(result), None)
            call.send(None)
        api.signals.task_enqueued.send(type(self), task_result=result)

    def _awaited_transactions(self) -> list[Any]:
        if not self.options.get(ON_COMMIT, True):
            return []
        return [each for each in on_commit.open_transactions() if not on_commit.is_in_test_case(each)]

    def _send(self, result: Any, call: on_commit.PreparedCall, timeout: float | None) -> None:
        if self.supports_get_result:
            self._send_with_record(result, call, timeout)
        else:
            call.send(timeout)
        api.signals.task_enqueued.send(type(self), task_result=result)

    def _send_with_record(self, result: Any, call: on_commit.PreparedCall, timeout: float | None) -> None:
        """Store a task's record and send the task. Never leave the record READY for a task that will not run."""
        store = self.app.result_store
        record = records.record_of(result)
        try:
            self._store(record, timeout)
            duplicates = call.send(timeout)
        except GreenworkerError as exc:
            if not store.full:  # it would block
                store.store(records.unsent(record, exc))
            raise
        if result.id in duplicates:
            self._store(records.amended(record, duplicate_of=duplicates[result.id]), timeout)

    def _store(self, record: ResultMeta, timeout: float | None) -> None:
        """Store a new task's record and wait for that. Written later, it could overwrite the worker's."""
        store = self.app.result_store
        stored = threading.Event()
        if not store.full:
            store.store(record, stored.set)
            if stored.wait(timeout or self.app.outage_timeout or self.app.settings.broker.publish_timeout):
                return
        raise ResultsAwayError(
            f"task {record.result['task']} was not enqueued, because the result store ([results] url) is "
            f"unavailable: {store.fault or 'it does not answer'}"
        )

    def get_result(self, result_id: str) -> Any:
        """Return a task's TaskResult. Raises TaskResultDoesNotExist, or ResultsError if the store is unavailable."""
        if not self.supports_get_result:
            raise NotImplementedError(
                f'TASKS["{self.alias}"] keeps no results: set "results" in its OPTIONS to the URL of Redis'
            )
        self.app.ensure_files()
        on_commit.send_early(str(result_id))
        outcome = self._read(str(result_id))  # first, so that the record is at least as recent
        record = self._read(records.record_id(result_id))
        if record is None:
            raise api.exceptions.TaskResultDoesNotExist(result_id)
        if original_id := record.result.get("duplicate_of"):
            outcome = self._read(original_id)
            record = self._read(records.record_id(original_id)) or record  # beat's tasks begin without one
        name = record.result["task"]
        if name not in self.app.tasks:
            self.app.import_tasks()
        task = self.app.tasks.find(name)
        if not isinstance(task, DjangoTask):
            raise api.exceptions.TaskResultDoesNotExist(f"{result_id}: {self.app.tasks.unknown(name)}")
        result = records.result_of(task.definition, str(result_id), record.result)
        if outcome is not None and is_final(outcome):
            records.finish(result, outcome, record.result)
        if not result.is_finished:
            note_unfinished(result, self.app.settings)
        return result

    def _read(self, task_id: str) -> ResultMeta | None:
        connection = self._broker_connection()
        if connection is None or not self._has_results_in_broker():
            return self.app.results.get(task_id)
        with joining(Caller(connection, is_broker=True)):
            return cast("PostgresResults", self.app.result_store).get_joined(task_id)


def project_app(options: Mapping[str, Any]) -> DjangoApp:
    """Return the App for a backend with these ``OPTIONS``. Raises ImproperlyConfigured."""
    if unknown := set(options).difference(OPTIONS):
        raise ImproperlyConfigured(
            f"TASKS: expected the OPTIONS {', '.join(OPTIONS)}; got {', '.join(sorted(unknown))}"
        )
    if not isinstance(options.get(ON_COMMIT, True), bool):
        raise ImproperlyConfigured(f'TASKS: expected True or False for "{ON_COMMIT}"; got {options[ON_COMMIT]!r}')
    queues: set[str] = set()
    for alias, params in our_aliases().items():
        if _app_options(params.get("OPTIONS", {})) != _app_options(options):
            raise ImproperlyConfigured(
                f'TASKS["{alias}"]: expected the same OPTIONS in all of greenworker\'s backends, since a worker has '
                "one broker; use QUEUES to separate tasks"
            )
        queues.update(params.get("QUEUES") or [api.base.DEFAULT_TASK_QUEUE_NAME])
    return _app_for(frozenset(queues), **_app_options(options))


def _app_options(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: options[name] for name in APP_OPTIONS if name in options}


def our_aliases() -> dict[str, Any]:
    """Return the entries of ``TASKS`` that have this backend, or a subclass."""
    entries = getattr(settings, "TASKS", {}).items()
    return {alias: params for alias, params in entries if issubclass(import_string(params["BACKEND"]), Backend)}
