"""The tasks that workflows need in every App. They have Celery's names, so either kind of worker can run them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from greenworker.app.client import Client
from greenworker.app.task import Task
from greenworker.app.typed.calls import attach_to_map
from greenworker.app.workflow import ACCUMULATE
from greenworker.protocol.locks import TYPES_HEADER


def add_builtin_tasks(app: Client) -> None:
    """Make the built-in tasks known to ``app``."""
    functions: dict[str, Any] = {ACCUMULATE: _accumulate, "celery.map": _map, "celery.starmap": _starmap}
    for name, function in functions.items():
        task: Task = Task()
        task.define(app, name, {"bind": True, "ignore_result": False}, function)
        app.tasks.builtin[name] = task


def _accumulate(self: Task, *args: Any, index: int | None = None) -> Any:
    return args if index is None else args[index]


def _map(self: Task, task: Mapping[str, Any], it: Iterable[Any]) -> list[Any]:
    return _starmap(self, task, ((item,) for item in it))


def _starmap(self: Task, task: Mapping[str, Any], it: Iterable[Sequence[Any]]) -> list[Any]:
    called = self.app.tasks[task["task"]]
    headers = (self.request.message or self.request).headers
    if called.typed_call is not None and TYPES_HEADER in headers:
        it = [called.typed_call.load_arguments(args, {})[0] for args in attach_to_map(list(it), headers)]
    if called.is_coroutine:
        values = [self.app.run_coroutine(called(*args)) for args in it]
    else:
        values = [called(*args) for args in it]
    if called.typed_call is None:
        return values
    return [called.typed_call.dump_result(value) for value in values]
