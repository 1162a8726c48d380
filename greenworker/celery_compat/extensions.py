"""A Celery project's worker extensions: boot steps (``app.steps``), remote-control commands, and revokes.

Most steps open a resource at startup, touch a liveness file, or consume non-task messages. They join the blueprints
like any other user step, and their parent is the same facade that signal receivers see (``worker_facades``). If a
step needs more of Celery's worker than that, the worker fails to start with an error that names the step.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar

from celery.bootsteps import ConsumerStep as CeleryConsumerStep
from celery.utils.collections import AttributeDict, LimitedSet
from celery.worker import state as worker_state
from celery.worker.control import Panel
from kombu.utils.imports import symbol_by_name

from greenworker.app.remote.commands import CELERY_COMMANDS, NodeCommands
from greenworker.bootsteps import Step
from greenworker.celery_compat.worker_facades import WorkerFacade
from greenworker.control.node import Node
from greenworker.execution.revocations import Revocations
from greenworker.worker.timer import UserCall, UserTimer

logger = logging.getLogger(__name__)


class StepTimer(UserTimer):
    """A timer whose calls can all be cancelled at once."""

    def __init__(self) -> None:
        self._calls: set[UserCall] = set()
        self._is_closed = False

    def call_after(self, *args: Any, **kwargs: Any) -> UserCall:
        return self._track(super().call_after(*args, **kwargs))

    def call_repeatedly(self, *args: Any, **kwargs: Any) -> UserCall:
        return self._track(super().call_repeatedly(*args, **kwargs))

    def close(self) -> None:
        """Cancel the calls, and any that a running one still schedules."""
        self._is_closed = True
        for call in self._calls.copy():
            call.cancel()

    def _track(self, call: UserCall) -> UserCall:
        self._calls -= {each for each in self._calls.copy() if each.canceled}  # which includes the finished ones
        self._calls.add(call)
        if self._is_closed:
            call.cancel()
        return call


class ProjectStep(Step[Any]):
    """Adapts the project's ``step_class``. ``facade_for`` returns the facade that the step sees as its parent."""

    name: ClassVar[str] = "project"
    near: ClassVar[str | None] = "celery_signals"  # so that most have started when worker_ready is sent
    step_class: ClassVar[Any]
    facade_for: ClassVar[Callable[[Any], Any]]
    consumers: Sequence[Any] = ()  # see ConsumerStep

    def __init__(self, parent: Any) -> None:
        self._parent = type(self).facade_for(parent)
        self._worker = getattr(self._parent, "controller", self._parent)
        self._step = self.step_class(self._parent, **self._worker.options)
        self._hub_timer: StepTimer | None = None

    def include(self, parent: Any) -> bool:
        return bool(self._step.include(self._parent))

    def start(self, parent: Any) -> None:
        step = self._step
        if getattr(type(step), "start", None) is CeleryConsumerStep.start:
            step.consumers = self.consumers = tuple(step.get_consumers(self._parent.connection.channel()) or ())
        else:
            self._call("start")
        if self._worker.use_eventloop and hasattr(step, "register_with_event_loop"):
            self._hub_timer = StepTimer()
            step.register_with_event_loop(self._parent, self._worker.hub_with(self._hub_timer))

    def close(self, parent: Any) -> None:
        self._call("close")

    def stop(self, parent: Any) -> None:
        self.consumers = ()
        if self._hub_timer is not None:  # a consumer's step registers its calls again with each connection
            self._hub_timer.close()
        self._call("stop")

    def terminate(self, parent: Any) -> None:
        self._call("terminate")

    def info(self, parent: Any) -> Mapping[str, Any] | None:
        info: Mapping[str, Any] | None = self._step.info(self._parent)
        return info

    def _call(self, method: str) -> None:
        if hasattr(self._step, method):  # Celery's base Step has none of these methods
            getattr(self._step, method)(self._parent)


def project_steps(classes: Iterable[Any], facade_for: Callable[[Any], Any]) -> list[type[Step[Any]]]:
    """Return a ProjectStep subclass for each class or class name in one of the project's ``app.steps`` sets."""
    found = sorted(map(symbol_by_name, classes), key=lambda step: str(step.name))
    return [
        type(
            step_class.__name__,
            (ProjectStep,),
            {
                "__module__": step_class.__module__,  # so that errors point to the project's file
                "__qualname__": step_class.__name__,
                "name": step_class.name,
                "requires": tuple(step_class.requires),
                "step_class": step_class,
                "facade_for": staticmethod(facade_for),
            },
        )
        for step_class in found
    ]


# --- remote-control commands that the project has registered with ``celery.worker.control``


def serve_commands(commands: NodeCommands, worker: WorkerFacade) -> None:
    """Add the project's commands to ``commands``. Warn about any that a built-in command shadows."""
    for command, meta in Panel.meta.items():
        function = Panel.data[command]
        if str(getattr(function, "__module__", "")).partition(".")[0] == "celery":
            continue
        for name in filter(None, (command, meta.alias)):
            if name in CELERY_COMMANDS:
                logger.warning(
                    "Remote-control command %r is built into greenworker; ignoring the project's %r", name, function
                )
            elif meta.type == "inspect":
                commands.inspect(_ProjectCommand(name, function, worker))
            else:
                commands.control(_ProjectCommand(name, function, worker))


class _ProjectCommand:
    """Adapts a project's command to the signature that NodeCommands expects."""

    def __init__(self, name: str, function: Any, worker: WorkerFacade) -> None:
        self.__name__ = name
        self._function = function
        self._worker = worker

    def __call__(self, node: Node, **arguments: Any) -> Any:
        worker = self._worker
        state = AttributeDict(app=worker.app, hostname=worker.hostname, consumer=worker.consumer, tset=set)
        return self._function(state, **arguments)


# --- ``celery.worker.state.revoked``, which projects fill from their own records, and tasks look into


class RevokedIds(LimitedSet):  # type: ignore[misc]
    """Celery's set of revoked task ids, as a view of the worker's."""

    revocations: Revocations

    def add(self, item: str, now: float | None = None) -> None:
        self.revocations.revoke([str(item)])

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self.revocations.has(key)

    def __iter__(self) -> Iterator[str]:
        return iter(self.revocations.listing())

    def __len__(self) -> int:
        return len(self.revocations.listing())

    def __bool__(self) -> bool:
        return len(self) > 0


def share_revokes(revocations: Revocations) -> None:
    """Make Celery's set a view of ``revocations``, keeping its ids. Patched in place: it is already imported."""
    revocations.merge(map(str, worker_state.revoked))
    worker_state.revoked.__class__ = RevokedIds
    worker_state.revoked.revocations = revocations
