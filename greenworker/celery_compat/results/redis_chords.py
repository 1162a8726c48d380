"""A Celery project's chords on Redis: greenworker counts their parts, and Celery's code sends or fails the body."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from celery import _state
from celery import exceptions as celery_errors
from celery.app.task import Context
from celery.canvas import maybe_signature
from celery.states import EXCEPTION_STATES
from kombu import exceptions as kombu_errors

from greenworker.broker.redis.connection import Command
from greenworker.broker.redis.groups import RedisGroups
from greenworker.broker.redis.scripts import ScriptCall
from greenworker.broker.results.store import ResultsOptions
from greenworker.celery_compat.results.backends import is_outage
from greenworker.errors import EncodeError
from greenworker.execution.chords import Chords
from greenworker.protocol.message import TaskMessage


class CeleryChords(Chords):
    """``backend`` is the project's shared Redis backend."""

    _groups: RedisGroups

    def __init__(self, backend: Any) -> None:
        options = ResultsOptions(expires=backend.expires)
        super().__init__(RedisGroups(self._call, options, backend.group_keyprefix.decode()), backend.expires)
        self._backend = backend

    def _call(self, commands: Sequence[Command]) -> list[Any]:
        with self._backend.client.pipeline(transaction=False) as pipeline:
            for command in commands:
                pipeline.execute_command(*(command.by_text if isinstance(command, ScriptCall) else command))
            replies: list[Any] = pipeline.execute(raise_on_error=False)
        for reply in replies:
            if isinstance(reply, Exception) and is_outage(reply):
                raise reply
        return [reply.encode() if isinstance(reply, str) else reply for reply in replies]  # with decode_responses

    def _retry[T](self, call: Callable[[], T]) -> T:
        value: T = self._backend.outage.retry(call)
        return value

    def _mark_ended(self, group: str, *, has_failed: bool) -> None:
        self._groups.end_chord(group, keep_parts=has_failed)  # as in Celery: projects' error handlers read them

    def _saved_group(self, group: str) -> Any:
        document = self._backend.get(self._backend.get_key_for_group(group))
        return self._backend.decode(document)["result"] if document else None

    def _encode(self, task_id: str, state: str, result: Any) -> bytes:
        try:
            document = self._backend.encode([1, task_id, state, self._backend.encode_result(result, state)])
        except kombu_errors.EncodeError as exc:
            raise EncodeError(str(exc)) from exc
        return document.encode() if isinstance(document, str) else bytes(document)

    def _decode(self, document: bytes) -> tuple[str, str, Any]:
        _, task_id, state, result = self._backend.decode(document)
        return task_id, state, self._backend.exception_to_python(result) if state in EXCEPTION_STATES else result

    def _state(self, task_id: str) -> str:
        return str(self._backend.get_state(task_id))

    def _send(self, last: TaskMessage, results: list[Any]) -> None:
        app = self._backend.app
        with _as_current_task(app, last):
            maybe_signature(last.chord, app=app).delay(results)

    def _fail(self, last: TaskMessage, error: Exception) -> None:
        try:
            raise celery_errors.ChordError(*error.args) from error.__cause__
        except celery_errors.ChordError as exc:  # Celery reads the traceback of the exception being handled
            self._backend.chord_error_from_stack(maybe_signature(last.chord, app=self._backend.app), exc)


@contextmanager
def _as_current_task(app: Any, part: TaskMessage) -> Iterator[None]:
    """Let a part that has ended be the current task again. Celery's client takes the parent and the root from that."""
    current = app.current_worker_task
    if current is not None and current.request.id == part.id:
        yield
        return
    task = app.tasks.get(part.task) or app.tasks["celery.chord"]
    _state._task_stack.push(task)
    task.request_stack.push(Context(id=part.id, root_id=part.root_id, delivery_info={}, called_directly=False))
    try:
        yield
    finally:
        task.request_stack.pop()
        _state._task_stack.pop()
