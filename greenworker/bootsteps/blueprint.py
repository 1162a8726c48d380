"""Blueprint: starts and stops the steps that make up a worker or a consumer.

Rules:

* The owner lists its built-in steps in order. User-defined steps are sorted in among them (see ``order``).
* Steps start in order. They close, stop and terminate in reverse order.
* ``stop`` waits for a step's work to finish. It is idempotent, and safe before ``start``. If a step fails to start, the
  earlier steps are stopped in reverse order and its exception is raised, wrapped in a StepError if the step is
  user-defined.
* Any greenlet may close, stop or terminate a blueprint at any time. If the blueprint is starting, no further steps
  start. If another greenlet is already stopping it, both wait for the same step before moving on to the next;
  ``terminate`` interrupts that wait.
"""

from __future__ import annotations

import enum
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from kombu.utils import json

from greenworker.base.introspection import signature_of
from greenworker.bootsteps.order import Placement, order_steps, placed
from greenworker.bootsteps.step_error import StepError
from greenworker.bootsteps.steps import Step

logger = logging.getLogger(__name__)


class State(enum.Enum):
    """The lifecycle state of a blueprint."""

    NEW = "new"
    STARTING = "starting"
    RUNNING = "running"
    CLOSING = "closing"
    STOPPING = "stopping"
    STOPPED = "stopped"


class Event(enum.Enum):
    """An event that changes a blueprint's state."""

    START = "start"
    STARTED = "started"
    CLOSE = "close"
    STOP = "stop"
    ENDED = "ended"


# Any pair missing from this table is an illegal transition. STOP in NEW or STOPPED, and a second CLOSE, are no-ops.
TRANSITIONS: Mapping[tuple[State, Event], State] = {
    (State.NEW, Event.START): State.STARTING,
    (State.NEW, Event.CLOSE): State.NEW,
    (State.NEW, Event.STOP): State.NEW,
    (State.STARTING, Event.STARTED): State.RUNNING,
    (State.STARTING, Event.CLOSE): State.CLOSING,
    (State.STARTING, Event.STOP): State.STOPPING,
    (State.RUNNING, Event.CLOSE): State.CLOSING,
    (State.RUNNING, Event.STOP): State.STOPPING,
    (State.CLOSING, Event.CLOSE): State.CLOSING,
    (State.CLOSING, Event.STOP): State.STOPPING,
    (State.STOPPING, Event.CLOSE): State.STOPPING,
    (State.STOPPING, Event.STOP): State.STOPPING,
    (State.STOPPING, Event.ENDED): State.STOPPED,
    (State.STOPPED, Event.START): State.STARTING,
    (State.STOPPED, Event.CLOSE): State.STOPPED,
    (State.STOPPED, Event.STOP): State.STOPPED,
}


class IllegalMoveError(RuntimeError):
    """The operation is not allowed in the blueprint's current state."""


class Blueprint[Parent]:
    """An ordered list of steps and their shared lifecycle state.

    Only start, close and stop write ``state``; any code may read it. ``restart_count`` is the number of starts after
    the first. ``starting`` is the step that is currently starting.
    """

    def __init__(
        self,
        name: str,
        steps: Sequence[type[Step[Parent]]],
        users: Iterable[type[Step[Any]] | Placement] = (),
        *,
        extra: Iterable[Placement] = (),
    ) -> None:
        """Sort ``users``, as returned by ``load_user_steps``, in among ``steps``. Raise SettingsError on failure.

        A Placement, in either ``extra`` or ``users``, inserts its step into ``steps``: see ``placed``.
        """
        added = [*extra, *users]
        placements = [each for each in added if isinstance(each, Placement)]
        classes = [each for each in added if not isinstance(each, Placement)]
        steps = placed(steps, placements)
        self.name = name
        self.state = State.NEW
        self.restart_count = -1  # the first start makes it 0
        self.starting: Step[Parent] | None = None
        self._classes = order_steps(name, steps, classes)
        # Steps that the package itself adds, such as those for Celery projects, do not count as user-defined.
        self._users = frozenset(step for step in classes if not step.__module__.startswith("greenworker."))
        self._steps: tuple[Step[Parent], ...] = ()
        # Includes the excluded steps, to keep them alive: signals hold only weak references to their methods.
        self._instances: list[Step[Parent]] = []
        self._started: list[Step[Parent]] = []

    @property
    def steps(self) -> tuple[Step[Parent], ...]:
        """The included steps, in boot order. During ``apply``, those that have been created so far."""
        return self._steps

    def step(self, name: str) -> Step[Parent]:
        """Return the step named ``name``. Raise KeyError if it is not included."""
        for step in self._steps:
            if step.name == name:
                return step
        raise KeyError(name)

    def apply(self, parent: Parent) -> Blueprint[Parent]:
        """Instantiate every step, create the included ones, and return the blueprint. May raise StepError."""
        # As in Celery, all steps exist before the first is created, because ``__init__`` may add to the parent.
        self._instances = []
        for step_class in self._classes:
            instance = self._call_step("be instantiated", step_class, _instantiate, step_class, parent)
            self._instances.append(instance)

        self._steps = ()
        for step in self._instances:
            is_included = self._call_step("be created", type(step), step.include, parent)
            if is_included:
                self._steps += (step,)
        logger.debug("%s blueprint: %s", self.name, " -> ".join(step.name for step in self._steps))
        return self

    def start(self, parent: Parent) -> None:
        """Start every step in order. If one fails, stop the earlier ones in reverse order and raise its exception.

        Return early if the blueprint is closed or stopped in the meantime; ``state`` shows when that happened.
        """
        self._transition(Event.START)
        self.restart_count += 1
        for step in self._steps:
            self._start_step(step, parent)
            if self.state is not State.STARTING:  # another greenlet has closed or stopped it while the step waited
                return
        self._transition(Event.STARTED)

    def close(self, parent: Parent) -> None:
        """Ask every started step, in reverse order, to stop accepting work. Each step is closed only once."""
        was_open = self.state in {State.STARTING, State.RUNNING}
        self._transition(Event.CLOSE)
        if not was_open:
            return
        started = self._started.copy()  # a concurrent stop removes steps from the list
        for step in reversed(started):
            self._guarded("close", step, parent)

    def stop(self, parent: Parent) -> None:
        """Stop every started step in reverse order, and wait. If one fails, the rest are still stopped."""
        self._stop_steps(parent, "stop")

    def terminate(self, parent: Parent) -> None:
        """Like ``stop``, but do not wait for running work. Interrupts a ``stop`` that is in progress."""
        self._stop_steps(parent, "terminate")

    def info(self, parent: Parent) -> dict[str, Any]:
        """Return each step's non-empty ``info`` by step name. If a step's ``info`` fails, report the error instead."""
        infos = {step.name: self._info_of(step, parent) for step in self._steps}
        return {name: info for name, info in infos.items() if info}

    def _info_of(self, step: Step[Parent], parent: Parent) -> dict[str, Any]:
        try:
            info = dict(step.info(parent) or {})
            if type(step) in self._users:
                # Check it here: one unserializable value would otherwise lose the whole reply.
                json.dumps(info)  # type: ignore[no-untyped-call]
            return info
        except Exception as exc:  # still report the other steps
            logger.exception("%s blueprint: info of step %s failed", self.name, step.name)
            return {"error": f"{type(exc).__name__}: {exc}"}

    def _start_step(self, step: Step[Parent], parent: Parent) -> None:
        # If a step hangs, the last log line names it. User steps log at INFO; built-in ones log what they wait for.
        level = self._level(step)
        logger.log(level, "%s blueprint: starting %s", self.name, step.name)
        started_at = time.monotonic()
        self._started.append(step)  # already now, so that a step that fails halfway is stopped too
        self.starting = step
        try:
            self._call_step("start", type(step), step.start, parent)
        except BaseException:
            logger.debug("%s blueprint: %s failed to start", self.name, step.name)
            self.stop(parent)
            raise
        finally:
            self.starting = None
        milliseconds = (time.monotonic() - started_at) * 1_000
        logger.debug("%s blueprint: %s started in %.1f ms", self.name, step.name, milliseconds)

        # A close or stop that came while the step was starting may have found nothing to close or stop. So repeat it.
        if self.state is State.CLOSING:
            self._guarded("close", step, parent)
        elif self.state is not State.STARTING:
            self._guarded("stop", step, parent)

    def _stop_steps(self, parent: Parent, method: str) -> None:
        self._transition(Event.STOP)
        while self._started:
            step = self._started[-1]  # it stays in the list while it stops, so that a concurrent stop waits for it too
            logger.log(self._level(step), "%s blueprint: stopping %s", self.name, step.name)
            self._guarded(method, step, parent)
            if step in self._started:  # unless a concurrent stop got there first
                self._started.remove(step)
        if self.state is State.STOPPING:
            self._transition(Event.ENDED)

    def _level(self, step: Step[Parent]) -> int:
        if type(step) in self._users:
            return logging.INFO
        return logging.DEBUG

    def _call_step[Result](
        self, action: str, step_class: type[Step[Any]], call: Callable[..., Result], *args: Any
    ) -> Result:
        """Run ``call``. If the step is user-defined, wrap any exception in a StepError that names it."""
        try:
            return call(*args)
        except Exception as exc:
            if step_class not in self._users:
                raise
            raise StepError(step_class, action, exc) from exc

    def _guarded(self, method: str, step: Step[Parent], parent: Parent) -> None:
        try:
            getattr(step, method)(parent)
        except Exception:  # keep stopping the other steps, or one broken step would keep the process alive
            logger.exception("%s blueprint: %s of step %s failed", self.name, method, step.name)

    def _transition(self, event: Event) -> None:
        try:
            self.state = TRANSITIONS[self.state, event]
        except KeyError:
            raise IllegalMoveError(f"{self.name} blueprint cannot {event.value}: it is {self.state.value}") from None


def _instantiate(step_class: type[Step[Any]], parent: Any) -> Step[Any]:
    """Instantiate a step. Its ``__init__`` takes either the parent, as in Celery, or no arguments."""
    takes_parent = bool(signature_of(step_class).parameters)
    if takes_parent:
        return step_class(parent)
    return step_class()
