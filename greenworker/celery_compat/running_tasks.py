"""Makes tasks on the fast path visible in Celery's records of running tasks, by lookup instead of registration.

For each run, Celery's tracer pushes the task and its request onto stacks and pops them afterwards. The stacks here
instead add the task that is running in the current slot as a virtual bottom item. Celery's set of active requests is
extended in the same way.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any
from weakref import WeakSet

from celery import _state
from celery.utils import threads
from celery.worker import state

from greenworker.app.context import CURRENT
from greenworker.celery_compat.requests import CeleryRequest
from greenworker.execution.ledger import Ledger
from greenworker.execution.request import Stage

LocalStack: Any = getattr(threads, "_LocalStack", object)  # without it, there is no fast path (``versions``)


def fast_path_request() -> CeleryRequest | None:
    """Return the current request if it is on the fast path, and Celery's stacks would have it here. Otherwise None.

    Those are local to a thread or greenlet. If a task's threads saw its request, each of them could send a retry.
    """
    request = CURRENT.get()
    if not (isinstance(request, CeleryRequest) and request.on_fast_path):
        return None
    if request.stack_owner == threads.get_ident():
        return request
    # A task's coroutines may run in other greenlets here, and in its own thread in Celery.
    return request if _is_in_coroutine() or request.task.runs_on_asyncio else None


def _is_in_coroutine() -> bool:
    if "asyncio" not in sys.modules:
        return False
    try:
        sys.modules["asyncio"].get_running_loop()
    except RuntimeError:
        return False
    return True


class VirtualStack(LocalStack):  # type: ignore[misc]
    """Base class for stacks with a virtual ``bottom`` item that was never pushed.

    Celery detects an empty stack by catching two exceptions, and does so repeatedly when a task sends another task. To
    avoid that cost, these first check whether any thread has pushed anything.
    """

    @property
    def bottom(self) -> Any:
        """The virtual bottom item, or None."""
        raise NotImplementedError

    @property
    def stack(self) -> list[Any]:
        """See LocalStack."""
        pushed, bottom = super().stack if self._local.__storage__ else [], self.bottom
        return pushed if bottom is None else [bottom, *pushed]

    @property
    def top(self) -> Any:
        """See LocalStack."""
        pushed = super().top if self._local.__storage__ else None
        return self.bottom if pushed is None else pushed

    def __len__(self) -> int:
        return len(self.stack)


class VirtualTaskStack(VirtualStack):
    """The stack behind ``celery.current_task``."""

    @property
    def bottom(self) -> Any:
        request = fast_path_request()
        return None if request is None else request.task.celery


class VirtualRequestStack(VirtualStack):
    """The stack behind one task's ``self.request``."""

    @property
    def bottom(self) -> Any:
        request = fast_path_request()
        return request.celery_context if request is not None and request.task.celery.request_stack is self else None


def patch_stacks(task: Any) -> bool:
    """Make the stacks for ``task`` include its fast-path runs. Return False if their type does not allow it.

    The stacks are patched in place, because many modules hold references to them and their bound methods.
    """
    for stack, kind in ((_state._task_stack, VirtualTaskStack), (task.request_stack, VirtualRequestStack)):
        if type(stack) is LocalStack:
            stack.__class__ = kind
        elif type(stack) is not kind:  # Celery uses a different class if USE_FAST_LOCALS is set
            return False
    return True


class ActiveRequests(WeakSet[Any]):
    """``celery.worker.state.active_requests``, extended with the tasks on the fast path."""

    ledger: Ledger

    def __iter__(self) -> Iterator[Any]:
        yield from super().__iter__()
        for request in self.ledger.at(Stage.RUNNING):
            if isinstance(request, CeleryRequest) and request.on_fast_path:
                yield request

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __contains__(self, item: object) -> bool:
        return any(each is item for each in self)


def patch_active_requests(ledger: Ledger) -> None:
    """Add the fast-path runs in ``ledger`` to Celery's active requests. Patched in place: it is already imported."""
    state.active_requests.__class__ = ActiveRequests
    state.active_requests.ledger = ledger
