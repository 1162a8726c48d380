"""What Celery keeps of running tasks, for plain tasks (``plain``), which nobody enters there: they are found when
somebody looks.

Celery's tracer pushes a task and its request on stacks for each run, and pops them. Below whatever was pushed, these
stacks have what runs in this slot. And its worker has a set of all requests that run.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from weakref import WeakSet

from celery import _state
from celery.utils import threads
from celery.worker import state

from greenworker.app.context import CURRENT
from greenworker.bridge.requests import CeleryRequest
from greenworker.execution.ledger import Ledger
from greenworker.execution.request import Stage

LocalStack: Any = threads._LocalStack


def plain_run() -> CeleryRequest | None:
    """The plain task that runs here; None if there is none, or Celery's tracer runs it."""
    request = CURRENT.get()
    return request if isinstance(request, CeleryRequest) and request.runs_plainly else None


class FoundStack(LocalStack):  # type: ignore[misc]
    """Base class. ``lowest`` is the item that nobody has pushed.

    Celery learns that nothing was pushed from two exceptions, and a task that sends another has it ask again and again.
    So these look first whether any thread has pushed anything.
    """

    @property
    def lowest(self) -> Any:
        """None if there is none."""
        raise NotImplementedError

    @property
    def stack(self) -> list[Any]:
        """See LocalStack."""
        pushed, lowest = super().stack if self._local.__storage__ else [], self.lowest
        return pushed if lowest is None else [lowest, *pushed]

    @property
    def top(self) -> Any:
        """See LocalStack."""
        pushed = super().top if self._local.__storage__ else None
        return self.lowest if pushed is None else pushed

    def __len__(self) -> int:
        return len(self.stack)


class FoundTasks(FoundStack):
    """What ``celery.current_task`` looks at."""

    @property
    def lowest(self) -> Any:
        request = plain_run()
        return None if request is None else request.task.celery


class FoundRequests(FoundStack):
    """What ``self.request`` of one task looks at."""

    @property
    def lowest(self) -> Any:
        request = plain_run()
        return request.seen if request is not None and request.task.celery.request_stack is self else None


def find_runs(task: Any) -> bool:
    """Have the stacks that concern ``task`` find its plain runs; False if they are of a kind that cannot.

    They keep their places and what is on them, as many modules have them, and their methods, by name.
    """
    for stack, kind in ((_state._task_stack, FoundTasks), (task.request_stack, FoundRequests)):
        if type(stack) is LocalStack:
            stack.__class__ = kind
        elif type(stack) is not kind:  # Celery has another one if USE_FAST_LOCALS is set
            return False
    return True


class FoundActive(WeakSet[Any]):
    """``celery.worker.state.active_requests``, where projects look at what runs."""

    ledger: Ledger

    def __iter__(self) -> Iterator[Any]:
        yield from super().__iter__()
        for request in self.ledger.at(Stage.RUNNING):
            if isinstance(request, CeleryRequest) and request.runs_plainly:
                yield request

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __contains__(self, item: object) -> bool:
        return any(each is item for each in self)


def find_active(ledger: Ledger) -> None:
    """Have Celery's set of running requests find the plain ones of ``ledger``. Modules have imported it by now."""
    state.active_requests.__class__ = FoundActive
    state.active_requests.ledger = ledger
