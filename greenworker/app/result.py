"""AsyncResult: the result of a task that was sent, read from the results store; EagerResult: that of an eager run."""

from __future__ import annotations

import math
import time
from datetime import datetime
from types import TracebackType
from typing import Any, Generic, Literal, Protocol, overload

from greenworker.app.generics import Returned_co
from greenworker.app.remote.commands import DEFAULT_TIMEOUT, TERMINATE_SIGNAL
from greenworker.app.remote.control import Control
from greenworker.errors import ResultsAwayError, ResultTimeoutError, TaskFailedError
from greenworker.protocol.results import FAILURE, PENDING, READY_STATES, REVOKED, SUCCESS, ResultMeta
from greenworker.results.store import ResultStore

ONE_WAIT = 5.0  # seconds; longer waits are split into these, so that an interrupt or a time limit can end them
AWAY_LIMIT = 30.0  # seconds that a wait goes on while the store cannot be reached, since it may be restarting
AWAY_DELAY = 0.2
PROPAGATE_STATES = frozenset({FAILURE, REVOKED})


class HasResults(Protocol):
    """What a result asks of the App."""

    @property
    def results(self) -> ResultStore:
        """Where results are read."""

    @property
    def control(self) -> Control:
        """Sends revokes."""


class AsyncResult(Generic[Returned_co]):
    """The state and result of one task, which returns ``Returned_co``. One that the store does not know is PENDING.

    Everything that reads the store raises ResultsError or StateFolderError if it cannot be read, and ResultsError if
    results are switched off.
    """

    duplicate = False  # for those that were pickled before there was this

    def __init__(self, id: str, app: HasResults, *, ignored: bool = False, duplicate: bool = False) -> None:
        """``ignored``: the task was sent with ignore_result, so there will never be a result.

        ``duplicate``: nothing was sent, since an equal unique task waits or runs, and this is that task's result.
        """
        self.id = str(id)  # a UUID is taken, too
        self.app: Any = app  # an App, of which users may want more than this class needs
        self.ignored = ignored
        self.duplicate = duplicate
        self._final: ResultMeta | None = None  # a final record does not change, so it is read once
        self._frames: TracebackType | None = None  # of the task that failed, if it ran in this process

    def __repr__(self) -> str:
        return f"<AsyncResult {self.id}>"

    def __str__(self) -> str:
        return self.id

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AsyncResult) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __getstate__(self) -> dict[str, Any]:
        """What is read from the store is read again in the other process; a traceback's frames cannot be pickled."""
        return {**vars(self), "_final": None, "_frames": None}

    @property
    def task_id(self) -> str:
        """The task's id, under Celery's other name."""
        return self.id

    @overload
    def get(
        self, timeout: float | None = None, propagate: Literal[True] = True, interval: float | None = None
    ) -> Returned_co: ...

    @overload
    def get(self, timeout: float | None = None, propagate: bool = True, interval: float | None = None) -> Any: ...

    def get(self, timeout: float | None = None, propagate: bool = True, interval: float | None = None) -> Any:
        """Wait for the task to end; returns what it returned. If it was sent with ``ignore_result``, returns None at
        once.

        Waits at most ``timeout`` seconds, then raises ResultTimeoutError; None waits for ever. If the task failed or
        was revoked, raises its exception or TaskRevokedError; with ``propagate=False`` the exception is returned
        instead. ``interval`` exists for Celery's sake and is ignored, since stores announce results and need not be
        polled.
        """
        if self.ignored:
            return None
        meta = self._final or self._wait(timeout)
        self._final = meta
        if meta.status == SUCCESS:
            return meta.result
        return self._returned(meta, propagate)

    wait = get

    def maybe_throw(self, propagate: bool = True) -> Any:
        """The present result, without waiting. Raises the exception of a failed task, unless ``propagate`` is False."""
        return self._returned(self._read(), propagate)

    def _returned(self, meta: ResultMeta, propagate: bool) -> Any:
        """What ``meta`` has, or what it raises."""
        if propagate and meta.status in PROPAGATE_STATES:
            if isinstance(meta.result, BaseException):
                raise meta.result.with_traceback(self._frames)  # without those of an earlier caller
            raise TaskFailedError(f"task {self.id} is in state {meta.status}, without an exception", meta.result)
        return meta.result

    def _wait(self, timeout: float | None) -> ResultMeta:
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        away_since: float | None = None
        while True:
            left = max(0.0, deadline - time.monotonic())
            try:
                meta: ResultMeta = self.app.results.wait(self.id, min(left, ONE_WAIT))
                return meta
            except ResultTimeoutError as exc:
                away_since = None
                if time.monotonic() >= deadline:
                    raise ResultTimeoutError(f"task {self.id}: no result after {timeout:g} s{exc.found}") from None
            except ResultsAwayError:
                now = time.monotonic()
                away_since = now if away_since is None else away_since
                if now >= min(deadline, away_since + AWAY_LIMIT):
                    raise
                time.sleep(AWAY_DELAY)

    def _read(self) -> ResultMeta:
        if self._final is not None:
            return self._final
        meta: ResultMeta | None = self.app.results.get(self.id)
        if meta is None:
            return ResultMeta(task_id=self.id, status=PENDING)
        if meta.status in READY_STATES:
            self._final = meta
        return meta

    @property
    def state(self) -> str:
        """PENDING, STARTED, RETRY, SUCCESS, FAILURE, REVOKED, or a state of the user's own."""
        return self._read().status

    status = state

    @property
    def result(self) -> Any:
        """The return value, the exception, or the ``meta`` of the latest state. Does not wait."""
        return self._read().result

    info = result

    @property
    def traceback(self) -> str | None:
        """The traceback, as text, of a task that has failed or will be retried."""
        return self._read().traceback

    @property
    def children(self) -> list[AsyncResult]:
        """The tasks sent by this task, if its worker records them; Celery's do."""
        return [AsyncResult(task_id, self.app) for task_id in _child_ids(self._read().children)]

    @property
    def date_done(self) -> datetime | None:
        """When the task ended, as an aware datetime; None before."""
        return self._read().date_done

    def ready(self) -> bool:
        """Whether the task has ended."""
        return self.state in READY_STATES

    def successful(self) -> bool:
        """Whether it ended and returned."""
        return self.state == SUCCESS

    def failed(self) -> bool:
        """Whether it ended by raising."""
        return self.state == FAILURE

    def revoke(
        self,
        *,
        terminate: bool = False,
        signal: str | None = None,
        wait: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Keep the task from running; with ``terminate``, end it if it runs. With ``wait``, wait until nodes have
        replied.

        See Control.revoke for ``signal`` and for what is raised.
        """
        self.app.control.revoke(
            self.id,
            terminate=terminate,
            signal=signal or TERMINATE_SIGNAL,
            reply=wait,
            timeout=DEFAULT_TIMEOUT if timeout is None else timeout,
        )

    def forget(self) -> None:
        """Remove the result from the store."""
        self._final = None
        self.app.results.forget(self.id)


class EagerResult(AsyncResult[Returned_co]):
    """The result of an eager run. It is known at once, and no store is involved."""

    def __init__(self, app: HasResults, meta: ResultMeta) -> None:
        super().__init__(meta.task_id, app)
        self._final: ResultMeta = meta
        self._frames = getattr(meta.result, "__traceback__", None)

    def __repr__(self) -> str:
        return f"<EagerResult {self.id}>"

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_frames": None}

    def ready(self) -> bool:
        """Always True."""
        return True

    def forget(self) -> None:
        """Does nothing, since nothing is stored."""


def _child_ids(children: list[Any]) -> list[str]:
    """The ids of a task's children, each of which Celery stores as ``((id, parent), children)``."""
    ids: list[str] = []
    for child in children:
        head = child[0] if isinstance(child, (list, tuple)) and child else child
        task_id = head[0] if isinstance(head, (list, tuple)) and head else head
        if isinstance(task_id, str):
            ids.append(task_id)
    return ids
