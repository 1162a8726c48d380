"""Blueprint: starts and stops the steps that a worker or a consumer is made of.

Rules this file keeps:

* Its owner writes down the order of its own steps. Those of users find their places among them (``order``).
* Steps start in order; they close, stop and terminate in reverse order.
* ``stop`` waits until the step's work has ended. ``stop`` before ``start``, and ``stop`` twice, are harmless. If a step
  fails to start, the steps before it are stopped in reverse order, and its exception is raised; that of a user's step
  as a StepError.
* Any greenlet may close, stop or terminate a blueprint at any time. If the blueprint is starting, no further step
  starts. If another greenlet is stopping it, both wait for the same step and then go on to the next one; ``terminate``
  ends that wait.
"""

from __future__ import annotations

import enum
import inspect
import logging
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, TypeVar

from kombu.utils import json

from greenworker.bootsteps.order import Placement, described, in_order, placed
from greenworker.bootsteps.steps import Step
from greenworker.errors import EXIT_CONFIG, EXIT_SOFTWARE, BrokerError, GreenworkerError

logger = logging.getLogger(__name__)

Parent = TypeVar("Parent")
Result = TypeVar("Result")


class State(enum.Enum):
    """Where a blueprint is in its life."""

    NEW = "new"
    STARTING = "starting"
    RUNNING = "running"
    CLOSING = "closing"
    STOPPING = "stopping"
    STOPPED = "stopped"


class Event(enum.Enum):
    """What can happen to a blueprint."""

    START = "start"
    STARTED = "started"
    CLOSE = "close"
    STOP = "stop"
    ENDED = "ended"


# A pair that is not in the table is an illegal move. STOP in NEW and STOPPED, and CLOSE twice, are legal and do
# nothing.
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
    """A blueprint was asked for something that its state does not allow."""


# What a step raises because of a mistake in its code, which no restart mends. Anything else may have to do with the
# world around it: then it is worth trying again.
MISTAKES = (TypeError, AttributeError, NameError, ImportError, SyntaxError, NotImplementedError)


# Libraries have no class in common for a server that cannot be reached, but they name theirs alike.
CONNECTION_ERRORS = frozenset({"ConnectionError", "ConnectError", "TimeoutError", "OperationalError", "InterfaceError"})
FILE_ERRORS = (FileNotFoundError, FileExistsError, PermissionError, IsADirectoryError, NotADirectoryError)


class StepError(GreenworkerError):
    """A user's step has raised ``cause``. ``exit_code`` says whether another start of the worker may mend that."""

    def __init__(self, step: type, doing: str, cause: Exception) -> None:
        self.cause = cause
        self.exit_code = getattr(cause, "exit_code", EXIT_CONFIG if isinstance(cause, MISTAKES) else EXIT_SOFTWARE)
        frames = traceback.extract_tb(cause.__traceback__)
        own = [
            frame.lineno for frame in frames if frame.filename == getattr(sys.modules[step.__module__], "__file__", "")
        ]
        where = f" in line {own[-1]}" if own else ""
        advice = ". Mend it, or take the step out" if self.exit_code == EXIT_CONFIG else ""
        super().__init__(f"{described(step)} could not {doing}{where}: {type(cause).__name__}: {cause}{advice}")

    @property
    def is_connection_error(self) -> bool:
        """Whether the step could not reach a server, and may be able to in a moment."""
        names = {each.__name__ for each in type(self.cause).__mro__}
        is_networks = isinstance(self.cause, OSError) and not isinstance(self.cause, FILE_ERRORS)
        return is_networks or isinstance(self.cause, BrokerError) or bool(names & CONNECTION_ERRORS)


class Blueprint(Generic[Parent]):
    """Steps in their order, and the state they share.

    ``state`` is written by start, close and stop alone, and read by anyone. ``restart_count`` counts the starts after
    the first one. ``starting`` is the step that starts just now.
    """

    def __init__(
        self,
        name: str,
        steps: Sequence[type[Step[Parent]]],
        users: Iterable[type[Step[Any]] | Placement] = (),
        *,
        extra: Iterable[Placement] = (),
    ) -> None:
        """``users``: the steps of users, as ``user_steps`` finds them. Raises SettingsError if they have no place.

        A Placement, in ``extra`` or in ``users``, inserts its step into ``steps``: see ``placed``.
        """
        added = [*extra, *users]
        steps = placed(steps, [each for each in added if isinstance(each, Placement)])
        classes = [each for each in added if not isinstance(each, Placement)]
        self.name = name
        self.state = State.NEW
        self.restart_count = -1
        self.starting: Step[Parent] | None = None
        self._classes = in_order(name, steps, classes)
        # Those that the package itself adds here, such as for Celery projects, are no users'.
        self._users = frozenset(step for step in classes if not step.__module__.startswith("greenworker."))
        self._steps: tuple[Step[Parent], ...] = ()
        self._made: list[Step[Parent]] = []  # with those that take no part: signals forget the methods of what is gone
        self._started: list[Step[Parent]] = []

    @property
    def steps(self) -> tuple[Step[Parent], ...]:
        """The steps that take part, in boot order; empty before ``apply``."""
        return self._steps

    def step(self, name: str) -> Step[Parent]:
        """The step of that name. Raises KeyError if it takes no part."""
        for step in self._steps:
            if step.name == name:
                return step
        raise KeyError(name)

    def apply(self, parent: Parent) -> Blueprint[Parent]:
        """Instantiate every step, and create those that take part; returns the blueprint. Raises StepError."""
        self._made = [self._try("be made", each, _make, each, parent) for each in self._classes]
        self._steps = tuple([step for step in self._made if self._try("be created", type(step), step.include, parent)])
        logger.debug("%s blueprint: %s", self.name, " -> ".join(step.name for step in self._steps))
        return self

    def start(self, parent: Parent) -> None:
        """Start every step in order. If one fails, stop those before it, in reverse, and raise its exception.

        Returns early, with ``state`` telling it, when the blueprint is closed or stopped meanwhile.
        """
        self._move(Event.START)
        self.restart_count += 1
        for step in self._steps:
            self._start_step(step, parent)
            if self.state is not State.STARTING:
                return
        self._move(Event.STARTED)

    def close(self, parent: Parent) -> None:
        """Tell every started step, in reverse, to take no new work. Each is told once."""
        closes = self.state in {State.STARTING, State.RUNNING}
        self._move(Event.CLOSE)
        if closes:
            for step in tuple(reversed(self._started)):
                self._guarded("close", step, parent)

    def stop(self, parent: Parent) -> None:
        """Stop every started step, in reverse, and wait. One that fails does not keep the others from stopping."""
        self._end(parent, "stop")

    def terminate(self, parent: Parent) -> None:
        """As ``stop``, without waiting for running work; called while ``stop`` waits, it ends that wait."""
        self._end(parent, "terminate")

    def info(self, parent: Parent) -> dict[str, Any]:
        """The ``info`` of each step that has any, by the step's name. If one has none to give, it says why."""
        told = {step.name: self._info_of(step, parent) for step in self._steps}
        return {name: info for name, info in told.items() if info}

    def _info_of(self, step: Step[Parent], parent: Parent) -> dict[str, Any]:
        try:
            info = dict(step.info(parent) or {})
            if type(step) in self._users:
                json.dumps(info)  # type: ignore[no-untyped-call]  # what cannot be sent would cost the whole answer
            return info
        except Exception as exc:  # the answer is about the other steps, too
            logger.exception("%s blueprint: info of step %s failed", self.name, step.name)
            return {"error": f"{type(exc).__name__}: {exc}"}

    def _start_step(self, step: Step[Parent], parent: Parent) -> None:
        # The last line names the step that hangs. Users' steps are in any log; ours log what they wait for.
        level = self._level(step)
        logger.log(level, "%s blueprint: starting %s", self.name, step.name)
        began = time.monotonic()
        self._started.append(step)
        self.starting = step
        try:
            self._try("start", type(step), step.start, parent)
        except BaseException:
            logger.debug("%s blueprint: %s failed to start", self.name, step.name)
            self.stop(parent)
            raise
        finally:
            self.starting = None
        logger.debug("%s blueprint: %s started in %.1f ms", self.name, step.name, (time.monotonic() - began) * 1e3)
        if self.state is State.CLOSING:
            self._guarded("close", step, parent)
        elif self.state is not State.STARTING:  # its stop may have come before there was anything to stop
            self._guarded("stop", step, parent)

    def _end(self, parent: Parent, how: str) -> None:
        self._move(Event.STOP)
        while self._started:
            step = self._started[-1]
            logger.log(self._level(step), "%s blueprint: stopping %s", self.name, step.name)
            self._guarded(how, step, parent)
            if step in self._started:  # else another greenlet that stops us too was faster
                self._started.remove(step)
        if self.state is State.STOPPING:
            self._move(Event.ENDED)

    def _level(self, step: Step[Parent]) -> int:
        return logging.INFO if type(step) in self._users else logging.DEBUG

    def _try(self, doing: str, step_class: type[Step[Any]], call: Callable[..., Result], *args: Any) -> Result:
        """``call``, whose exceptions are named after the step if that is a user's."""
        try:
            return call(*args)
        except Exception as exc:
            if step_class not in self._users:
                raise
            raise StepError(step_class, doing, exc) from exc

    def _guarded(self, method: str, step: Step[Parent], parent: Parent) -> None:
        try:
            getattr(step, method)(parent)
        except Exception:  # the other steps must still be stopped, or one broken step would keep the process alive
            logger.exception("%s blueprint: %s of step %s failed", self.name, method, step.name)

    def _move(self, event: Event) -> None:
        try:
            self.state = TRANSITIONS[self.state, event]
        except KeyError:
            raise IllegalMoveError(f"{self.name} blueprint cannot {event.value}: it is {self.state.value}") from None


def _make(step_class: type[Step[Any]], parent: Any) -> Step[Any]:
    """An instance. An ``__init__`` of the user's takes the parent, as in Celery, or nothing."""
    return step_class(parent) if inspect.signature(step_class).parameters else step_class()
