"""AsyncResult, the result of a sent task; GroupResult, that of a group; and EagerResult, that of an eager run."""

from __future__ import annotations

import math
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing, closing
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Generic, Literal, Protocol, Self, overload

from greenworker.app.generics import Returned_co
from greenworker.app.remote.commands import DEFAULT_TIMEOUT, TERMINATE_SIGNAL
from greenworker.app.remote.control import Control
from greenworker.app.typed.calls import typed_call_of
from greenworker.base.observations import report_result_wait
from greenworker.base.records import record
from greenworker.broker.results.groups import GroupStore
from greenworker.broker.results.store import ResultReader, is_final
from greenworker.broker.results.watcher import MAX_SINGLE_WAIT, OUTAGE_RETRY_DELAY, OUTAGE_TIMEOUT, afollow, follow
from greenworker.errors import ResultsAwayError, ResultsError, ResultTimeoutError, TaskFailedError
from greenworker.protocol.lineage import ANCESTOR_STAMP
from greenworker.protocol.results import FAILURE, PENDING, READY_STATES, REVOKED, SUCCESS, ResultMeta, encode_meta

PROPAGATE_STATES = frozenset({FAILURE, REVOKED})

type OnMessage = Callable[[dict[str, Any]], object]


@record
class StateUpdate:
    """What ``AsyncResult.aupdates`` yields: the result's ``state``, ``info`` and ``traceback`` at one time."""

    state: str
    info: Any
    traceback: str | None


class HasResults(Protocol):
    """The part of an App that a result uses."""

    @property
    def results(self) -> ResultReader:
        """The result store."""

    @property
    def control(self) -> Control:
        """The remote-control client, used to revoke."""


class AsyncResult(Generic[Returned_co]):  # noqa: UP046 - see app/generics
    """The state and result of one task. A task unknown to the store is PENDING.

    Everything that reads the store raises ResultsError or StateFolderError if it cannot be read, and ResultsError if
    results are disabled.
    """

    duplicate = False  # the default for instances pickled by versions without this attribute
    parent: Result | None = None  # in a workflow, the result of the step before
    _typed_task: str | None = None  # see ``convert_as``; a name, because results can be pickled

    def __init__(self, id: str, app: HasResults, *, ignored: bool = False, duplicate: bool = False) -> None:
        """``ignored``: the task was sent with ignore_result, so there will never be a result.

        ``duplicate``: nothing was sent because an equal unique task is waiting or running; this is that task's result.
        """
        self.id = str(id)  # a UUID is accepted too
        self.app: Any = app  # an App; users may want more of it than HasResults has
        self.ignored = ignored
        self.duplicate = duplicate
        self._final: ResultMeta | None = None  # a final record never changes, so it is read only once
        self._frames: TracebackType | None = None  # the failed task's frames, if it ran in this process

    def __repr__(self) -> str:
        return f"<AsyncResult {self.id}>"

    def __str__(self) -> str:
        return self.id

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AsyncResult) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __getstate__(self) -> dict[str, Any]:
        """Drop the cached record, which the other process re-reads, and the frames, which cannot be pickled."""
        return {**vars(self), "_final": None, "_frames": None}

    @property
    def task_id(self) -> str:
        """Celery's alias for ``id``."""
        return self.id

    @overload
    def get(
        self,
        timeout: float | None = None,
        propagate: Literal[True] = True,
        interval: float | None = None,
        *,
        on_message: OnMessage | None = None,
    ) -> Returned_co: ...

    @overload
    def get(
        self,
        timeout: float | None = None,
        propagate: bool = True,
        interval: float | None = None,
        *,
        on_message: OnMessage | None = None,
    ) -> Any: ...

    def get(
        self,
        timeout: float | None = None,
        propagate: bool = True,
        interval: float | None = None,
        *,
        on_message: OnMessage | None = None,
    ) -> Any:
        """Wait for the task to finish and return its result. With ``ignore_result``, return None immediately.

        Raises ResultTimeoutError after ``timeout`` seconds; None waits forever. If the task failed or was revoked,
        raises its exception or TaskRevokedError; with ``propagate=False`` the exception is returned instead.
        ``interval`` is accepted for Celery compatibility and ignored.

        ``on_message`` is called with the stored state and each later one, including the final one. As in Celery, it
        gets a dict with ``task_id``, ``status``, ``result`` and ``traceback``.
        """
        if self.ignored:
            return None
        if self._final is None:
            report_result_wait()
        if on_message is not None:
            self._report_states(timeout, on_message)
        meta = self._final or self._wait(timeout)
        self._final = meta
        return self._unwrap(meta, propagate)

    wait = get

    @overload
    async def aget(self, timeout: float | None = None, propagate: Literal[True] = True) -> Returned_co: ...

    @overload
    async def aget(self, timeout: float | None = None, propagate: bool = True) -> Any: ...

    async def aget(self, timeout: float | None = None, propagate: bool = True) -> Any:
        """Like ``get``, without blocking the event loop or occupying a thread. Cancelling it leaves the task alone."""
        async for _ in self.aupdates(timeout):
            pass
        return self.get(propagate=propagate)

    async def aupdates(self, timeout: float | None = None) -> AsyncGenerator[StateUpdate, None]:
        """Yield the current state and then each change. It may skip states, but always ends with the final one.

        A failure is yielded, not raised. Raises ResultTimeoutError if the task has not finished after ``timeout``
        seconds. With ``ignore_result``, it yields nothing.
        """
        if self.ignored:
            return
        if self._final is None:
            report_result_wait()
            async with aclosing(afollow(self.app.result_watcher, self.id, timeout)) as states:
                async for meta in states:
                    if is_final(meta):
                        self._final = meta
                    else:
                        yield StateUpdate(state=meta.status, info=meta.result, traceback=meta.traceback)
        yield StateUpdate(state=self.state, info=self.info, traceback=self.traceback)

    def _report_states(self, timeout: float | None, on_message: OnMessage) -> None:
        if self._final is not None:
            on_message(_as_message(self._final))
            return
        with closing(follow(self.app.result_watcher, self.id, timeout)) as states:
            for meta in states:
                if is_final(meta):
                    self._final = meta
                if meta.status != PENDING:
                    on_message(_as_message(meta))

    def maybe_throw(self, propagate: bool = True) -> Any:
        """Return the current result without waiting. Raise a failed task's exception unless ``propagate`` is False."""
        return self._unwrap(self._read(), propagate)

    def _unwrap(self, meta: ResultMeta, propagate: bool) -> Any:
        """Return the result in ``meta``, or raise its exception."""
        if propagate and meta.status in PROPAGATE_STATES:
            if isinstance(meta.result, BaseException):
                raise meta.result.with_traceback(self._frames)  # drop the frames of an earlier caller
            raise TaskFailedError(f"task {self.id} is in state {meta.status}, without an exception", meta.result)
        if self._typed_task is not None and meta.status == SUCCESS:
            typed = typed_call_of(self.app.tasks, self._typed_task)
            return meta.result if typed is None else typed.load_result(meta.result)
        return meta.result

    def convert_as(self, task: str | None) -> None:
        """If the named task has ``pydantic=True``, return the value as its annotated type rather than as JSON."""
        self._typed_task = task

    def _wait(self, timeout: float | None) -> ResultMeta:
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        unavailable_since: float | None = None
        while True:
            left = max(0.0, deadline - time.monotonic())
            try:
                meta: ResultMeta = self.app.results.wait(self.id, min(left, MAX_SINGLE_WAIT))
                return meta
            except ResultTimeoutError as exc:
                unavailable_since = None
                if time.monotonic() >= deadline:
                    raise ResultTimeoutError(f"task {self.id}: no result after {timeout:g} s{exc.found}") from None
            except ResultsAwayError:
                now = time.monotonic()
                unavailable_since = now if unavailable_since is None else unavailable_since
                if now >= min(deadline, unavailable_since + OUTAGE_TIMEOUT):
                    raise
                time.sleep(OUTAGE_RETRY_DELAY)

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
        """PENDING, STARTED, RETRY, SUCCESS, FAILURE, REVOKED, or a custom state."""
        return self._read().status

    status = state

    @property
    def result(self) -> Any:
        """The return value, the exception, or the ``meta`` of the latest state. Does not wait."""
        return self._unwrap(self._read(), propagate=False)

    info = result

    @property
    def traceback(self) -> str | None:
        """The traceback text of a task that has failed or will be retried."""
        return self._read().traceback

    @property
    def children(self) -> list[Any]:
        """The results of the tasks and groups that followed this task. Celery's workers add those that it sent."""
        return _from_tuples(self._read().children, self.app)

    def as_tuple(self) -> tuple[Any, ...]:
        """Return the ids of this result and its parents, as Celery stores them."""
        return (self.id, None if self.parent is None else self.parent.as_tuple()), None

    @property
    def date_done(self) -> datetime | None:
        """When the task finished, as an aware datetime; None until then."""
        return self._read().date_done

    def ready(self) -> bool:
        """Return True if the task has finished."""
        return self.state in READY_STATES

    def successful(self) -> bool:
        """Return True if the task finished successfully."""
        return self.state == SUCCESS

    def failed(self) -> bool:
        """Return True if the task failed."""
        return self.state == FAILURE

    def progress(self) -> tuple[int, int]:
        """Return how many steps of this result's workflow have finished, in any way, and how many there are.

        Each member of a chord's header is one step, and so is its body. A single task has one step.
        """
        from greenworker.app import outlines  # imported lazily: most programs send no workflows

        is_ready = self.ready()
        groups = self.app.results.groups
        stored = None if groups is None else groups.restore_group(self.id + outlines.OUTLINE_SUFFIX)
        if not stored:
            return int(is_ready), 1
        total = outlines.count_steps(stored[0])
        if is_ready:
            return total, total
        return outlines.count_finished(stored[0], groups, lambda each: AsyncResult(each, self.app).ready()), total

    def revoke(
        self,
        *,
        terminate: bool = False,
        descendants: bool = False,
        signal: str | None = None,
        wait: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Prevent the task from running. With ``terminate``, also stop it if it is running.

        The result of a workflow, or of a task that has replaced itself, stands for all its steps. ``descendants`` also
        revokes the tasks that any of them has sent, and so on. With ``wait``, wait for the nodes' replies. See
        Control.revoke for ``signal`` and the errors raised.
        """
        _revoke(
            self.app, [self.id], terminate=terminate, descendants=descendants, signal=signal, wait=wait, timeout=timeout
        )

    async def arevoke(
        self,
        *,
        terminate: bool = False,
        descendants: bool = False,
        signal: str | None = None,
        wait: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Like ``revoke``, without blocking the event loop."""
        revoke = partial(
            self.revoke, terminate=terminate, descendants=descendants, signal=signal, wait=wait, timeout=timeout
        )
        await self.app.send_in_thread(revoke, is_slow=wait)

    def forget(self) -> None:
        """Remove the result from the store."""
        self._final = None
        self.app.results.forget(self.id)


class EagerResult(AsyncResult[Returned_co]):
    """The result of an eager run. It is available immediately and uses no store."""

    def __init__(self, app: HasResults, meta: ResultMeta) -> None:
        super().__init__(meta.task_id, app)
        self._final: ResultMeta = meta
        self._frames = getattr(meta.result, "__traceback__", None)

    def __repr__(self) -> str:
        return f"<EagerResult {self.id}>"

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_frames": None}

    def ready(self) -> bool:
        """Always return True."""
        return True

    def forget(self) -> None:
        """Do nothing, since nothing is stored."""


class GroupResult:
    """The results of a group's members, in their order. It can be iterated and indexed."""

    def __init__(self, id: str, results: Iterable[Result], app: HasResults, parent: Result | None = None) -> None:
        self.id = id
        self.results: list[Any] = list(results)  # AsyncResults, and a GroupResult for a member that ends in a group
        self.app: Any = app
        self.parent = parent

    def __repr__(self) -> str:
        return f"<GroupResult {self.id}: {len(self)} results>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, GroupResult) and (other.id, other.results) == (self.id, self.results)

    def __hash__(self) -> int:
        return hash(self.id)

    def __len__(self) -> int:
        return len(self.results)

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Iterator[Any]:
        return iter(self.results)

    def __getitem__(self, index: int) -> Any:
        return self.results[index]

    @property
    def children(self) -> list[Any]:
        """Celery's alias for ``results``."""
        return self.results

    def get(self, timeout: float | None = None, propagate: bool = True, interval: float | None = None) -> list[Any]:
        """Wait for each member in turn and return their results. ``timeout`` is for all. See AsyncResult.get."""
        deadline, values = time.monotonic() + (timeout or 0.0), []
        for result in self.results:
            try:
                left = None if timeout is None else max(0.0, deadline - time.monotonic())
                values.append(result.get(left, propagate))
            except ResultTimeoutError as exc:
                if result.ready():  # the task itself raised it, or has just finished
                    values.append(result.get(0.0, propagate))
                    continue
                raise self._timeout_error(timeout, len(values)) from exc
        return values

    join = join_native = get

    async def aget(self, timeout: float | None = None, propagate: bool = True) -> list[Any]:
        """Like ``get``, without blocking the event loop."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        values = []
        for index, result in enumerate(self.results):
            try:
                await result.aget(max(0.0, deadline - time.monotonic()), propagate=False)
            except ResultTimeoutError as exc:
                raise self._timeout_error(timeout, index) from exc
            values.append(result.get(propagate=propagate))
        return values

    def _timeout_error(self, timeout: float | None, index: int) -> ResultTimeoutError:
        where = f"member {index + 1} of {len(self)}, {self.results[index].id}"
        return ResultTimeoutError(f"group {self.id}: no result after {timeout:g} s from {where}")

    def ready(self) -> bool:
        """Return True if all members have finished."""
        return all(result.ready() for result in self.results)

    def waiting(self) -> bool:
        """Return True if any member has not finished."""
        return not self.ready()

    def successful(self) -> bool:
        """Return True if all members have succeeded."""
        return all(result.successful() for result in self.results)

    def failed(self) -> bool:
        """Return True if any member has failed."""
        return any(result.failed() for result in self.results)

    def completed_count(self) -> int:
        """Return the number of members that have succeeded."""
        return sum(result.successful() for result in self.results)

    def revoke(self, **options: Any) -> None:
        """Revoke all members, and the steps before them. The options are those of AsyncResult.revoke."""
        if ids := _revocable_ids(self):
            _revoke(self.app, ids, **options)

    async def arevoke(self, **options: Any) -> None:
        """Like ``revoke``, without blocking the event loop."""
        await self.app.send_in_thread(partial(self.revoke, **options), is_slow=bool(options.get("wait")))

    def forget(self) -> None:
        """Remove the members' results from the store."""
        for result in self.results:
            result.forget()

    def as_tuple(self) -> tuple[Any, ...]:
        """Return the ids of the group, its parents and its members, as Celery stores them."""
        return (self.id, None if self.parent is None else self.parent.as_tuple()), [each.as_tuple() for each in self]

    def save(self) -> Self:
        """Store the members' ids, so that ``restore`` finds them by the group's id. Return self."""
        _groups(self.app).save_group(self.id, self.as_tuple())
        return self

    def delete(self) -> None:
        """Undo ``save``."""
        _groups(self.app).delete_group(self.id)

    @classmethod
    def restore(cls, id: str, app: HasResults) -> GroupResult | None:
        """Return the group that was saved with this id, or None."""
        found = _from_tuples([_groups(app).restore_group(id)], app)
        return found[0] if found and isinstance(found[0], GroupResult) else None


type Result = AsyncResult[Any] | GroupResult


def _as_message(meta: ResultMeta) -> dict[str, Any]:
    return {**encode_meta(meta), "result": meta.result}


def stored_value(result: Result) -> Any:
    """Like ``result.get()``, but without conversion: return the value that a worker would pass to the next task."""
    if isinstance(result, GroupResult):
        return [stored_value(each) for each in result]
    result.get()
    return result._read().result


def _groups(app: HasResults) -> GroupStore:
    groups = app.results.groups
    if groups is None:
        raise ResultsError(
            "this result store cannot hold groups: set [results] url to redis://, postgresql:// or sqlite://"
        )
    return groups


def _from_tuples(trees: Iterable[Any], app: HasResults) -> list[Result]:
    """Return the results that ``as_tuple`` has described, each as ``((id, parent), members)``. Skip anything else."""
    results: list[Result] = []
    for tree in trees:
        match tree:
            case [[str(result_id), parent], members]:
                is_group = isinstance(members, (list, tuple))
                results.append(
                    GroupResult(result_id, _from_tuples(members, app), app) if is_group else AsyncResult(result_id, app)
                )
                results[-1].parent = next(iter(_from_tuples([parent], app)), None)
            case str(result_id) | [str(result_id), *_]:
                results.append(AsyncResult(result_id, app))
    return results


def _revocable_ids(group: GroupResult) -> list[str]:
    ids = []
    for result in group:
        if isinstance(result, GroupResult):
            ids += _revocable_ids(result)
        elif not isinstance(result, EagerResult):
            ids.append(result.id)
    if ids:
        ids.append(group.id)  # which the steps before the members are part of
    return ids


def _revoke(
    app: HasResults,
    ids: list[str],
    *,
    terminate: bool = False,
    descendants: bool = False,
    signal: str | None = None,
    wait: bool = False,
    timeout: float | None = None,
) -> None:
    options: dict[str, Any] = {"terminate": terminate, "signal": signal or TERMINATE_SIGNAL, "reply": wait}
    options["timeout"] = DEFAULT_TIMEOUT if timeout is None else timeout
    if descendants:  # first, so that nothing gets through which the tasks send as they end
        app.control.revoke_by_stamped_headers({ANCESTOR_STAMP: ids}, **options)
    app.control.revoke(ids, **options)
