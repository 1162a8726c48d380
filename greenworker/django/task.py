"""Runs one of Django's tasks as a greenworker task, whose hooks keep its record and send Django's signals."""

from __future__ import annotations

import functools
import inspect
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from django.utils import timezone

from greenworker.app.client import Client
from greenworker.app.context import TaskContext
from greenworker.app.hooks import ExceptionInfo
from greenworker.app.options import TaskOptions
from greenworker.app.task import Task
from greenworker.django import api, records
from greenworker.errors import GreenworkerError
from greenworker.protocol.results import FAILURE, SUCCESS, ResultMeta
from greenworker.settings.model import Settings
from greenworker.settings.urls import is_rpc

logger = logging.getLogger(__name__)

# How a task waits until its RUNNING state is stored. A single wait would run out while another task blocks the loop.
RUNNING_WAITS = (0.1,) * 10  # seconds

DEFINITION_ATTRIBUTE = "greenworker_definition"  # of a body


class DjangoTask(Task):
    """The task that runs ``definition``, a Task of Django's."""

    definition: Any

    def define(self, app: Client, name: str, options: TaskOptions, function: Callable[..., Any] | None) -> None:
        """``function`` is from ``body_of``. The limits in ``options`` are checked against ``declared_function``."""
        self.definition = vars(function)[DEFINITION_ATTRIBUTE]
        super().define(app, name, options, function)

    @property
    def declared_function(self) -> Callable[..., Any]:
        function: Callable[..., Any] = self.definition.func
        return functools.partial(function, None) if self.definition.takes_context else function

    def task_result(self, context: TaskContext) -> Any:
        """Return the TaskResult of a run, which its hooks and its body share."""
        shared = context.delivery_info  # this run's own copy, so nothing is left behind however the run ends
        if "task_result" not in shared:
            # Beat and ``greenworker call`` send no header.
            call = {**context.headers.get(records.HEADER, {}), "args": context.args, "kwargs": context.kwargs}
            shared["task_result"] = records.result_of(self.definition, str(context.id), call)
        return shared["task_result"]

    @functools.cached_property
    def _backend_classes(self) -> dict[str, type]:
        return {}

    def _sender(self, result: Any) -> type:
        """Return the class of a run's backend. Asking Django would create a backend for each task."""
        alias = result.task.backend
        if alias not in self._backend_classes:
            self._backend_classes[alias] = type(result.task.get_backend())
        return self._backend_classes[alias]

    def before_start(self, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        context, now = self.request, timezone.now()
        result = self.task_result(context)
        result.worker_ids.append(context.hostname)
        records.update(result, status=records.Status.RUNNING, started_at=now, last_attempted_at=now)
        has_run = context.retries or context.delivery_info.get("redelivered")
        if has_run and keeps_results(self.app.settings):
            self._add_earlier_attempts(task_id, result)
        result.worker_ids[:0] = [""] * (context.retries + 1 - len(result.worker_ids))  # Django counts attempts by these
        if keeps_results(self.app.settings):
            stored = threading.Event()
            self.app.result_store.store(records.record_of(result), stored.set)
            if not self.app.result_store.fault:  # a body that never yields would keep the writer from running
                any(map(stored.wait, RUNNING_WAITS))
        api.signals.task_started.send(self._sender(result), task_result=result)

    def _add_earlier_attempts(self, task_id: str, result: Any) -> None:
        try:
            found = self.app.results.get(records.record_id(task_id))
        except GreenworkerError as exc:  # raised from ``before_start``, it would keep the task from running
            logger.warning("The result of task %s will lack its earlier attempts: %s", task_id, exc)
            return
        if found:
            earlier = records.result_of(self.definition, task_id, found.result)
            result.worker_ids[:0] = earlier.worker_ids
            result.errors[:0] = earlier.errors
            records.update(result, started_at=earlier.started_at or result.started_at)

    def on_success(self, retval: Any, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        result = self.task_result(self.request)
        records.finish(result, ResultMeta(task_id, SUCCESS, retval))
        api.signals.task_finished.send(self._sender(result), task_result=result)

    def on_retry(
        self,
        exc: BaseException | None,
        task_id: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        einfo: ExceptionInfo,
    ) -> None:
        result = self.task_result(self.request)
        records.add_error(result, exc or einfo.exception, einfo.traceback)
        records.update(result, status=records.Status.READY)
        if keeps_results(self.app.settings):
            self.app.result_store.store(records.record_of(result))

    def on_failure(
        self, exc: BaseException, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], einfo: ExceptionInfo
    ) -> None:
        result, frames = self.task_result(self.request), exc.__traceback__
        records.finish(result, ResultMeta(task_id, FAILURE, exc, einfo.traceback))
        if keeps_results(self.app.settings):
            self.app.result_store.store(records.record_of(result))
        try:
            raise exc
        except BaseException:  # receivers, Django's own included, read the error from sys.exc_info()
            exc.__traceback__ = frames
            api.signals.task_finished.send(self._sender(result), task_result=result)


def keeps_results(settings: Settings) -> bool:
    """Return whether there is a result store that any process can read."""
    return settings.results.url is not None and not is_rpc(settings.results.url)


def body_of(definition: Any) -> Callable[..., Any]:
    """Return a DjangoTask's function, which calls that of Django's task and requires a JSON value of it."""

    def call(task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        result = task.task_result(task.request)
        context = [api.base.TaskContext(task_result=result)] if definition.takes_context else []
        return definition.func(*context, *records.unescape(args), **records.unescape(kwargs))

    def run(task: DjangoTask, /, *args: Any, **kwargs: Any) -> Any:
        return records.escape(api.normalize_json(call(task, args, kwargs)))

    async def run_async(task: DjangoTask, /, *args: Any, **kwargs: Any) -> Any:
        return records.escape(api.normalize_json(await call(task, args, kwargs)))

    body = functools.wraps(definition.func)(run_async if inspect.iscoroutinefunction(definition.func) else run)
    setattr(body, DEFINITION_ATTRIBUTE, definition)
    return body
