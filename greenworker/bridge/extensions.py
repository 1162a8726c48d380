"""What a Celery project adds to Celery's worker: boot steps (``app.steps``) and remote-control commands.

Most steps open something when the worker starts, touch a file as a sign of life, or consume messages that are no tasks.
They stand in the blueprints as other users' steps do. As their parent they see what receivers of signals do
(``senders``). If one needs more of Celery's worker, this worker does not start, and the error names the step.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar

from celery.bootsteps import ConsumerStep as TheirConsumerStep
from celery.utils.collections import AttributeDict
from celery.worker.control import Panel
from kombu.utils.imports import symbol_by_name

from greenworker.app.remote.commands import NodeCommands
from greenworker.bootsteps import Step
from greenworker.bridge.senders import SentWorker
from greenworker.control.command_table import COMMANDS
from greenworker.control.node import Node

logger = logging.getLogger(__name__)


class ProjectStep(Step[Any]):
    """Runs a step of the project, ``theirs``. ``stand_in`` returns what it gets to see of a parent."""

    name: ClassVar[str] = "project"
    near: ClassVar[str | None] = "celery_signals"  # most have started when worker_ready is sent
    theirs: ClassVar[Any]
    stand_in: ClassVar[Callable[[Any], Any]]
    consumers: Sequence[Any] = ()  # see ConsumerStep

    def __init__(self, parent: Any) -> None:
        self._parent = type(self).stand_in(parent)
        self._step = self.theirs(self._parent)

    def include(self, parent: Any) -> bool:
        return bool(self._step.include(self._parent))

    def start(self, parent: Any) -> None:
        step = self._step
        if getattr(type(step), "start", None) is TheirConsumerStep.start:
            step.consumers = self.consumers = tuple(step.get_consumers(self._parent.connection.channel()) or ())
        else:
            self._call("start")

    def close(self, parent: Any) -> None:
        self._call("close")

    def stop(self, parent: Any) -> None:
        self.consumers = ()
        self._call("stop")

    def terminate(self, parent: Any) -> None:
        self._call("terminate")

    def info(self, parent: Any) -> Mapping[str, Any] | None:
        info: Mapping[str, Any] | None = self._step.info(self._parent)
        return info

    def _call(self, method: str) -> None:
        if hasattr(self._step, method):  # a plain Step of Celery has none of them
            getattr(self._step, method)(self._parent)


def project_steps(classes: Iterable[Any], stand_in: Callable[[Any], Any]) -> list[type[Step[Any]]]:
    """A ProjectStep for each of the classes or names in one of the project's ``app.steps``."""
    found = sorted(map(symbol_by_name, classes), key=lambda step: str(step.name))
    return [
        type(
            theirs.__name__,
            (ProjectStep,),
            {
                "__module__": theirs.__module__,  # so that errors name the project's file
                "__qualname__": theirs.__name__,
                "name": theirs.name,
                "requires": tuple(theirs.requires),
                "theirs": theirs,
                "stand_in": staticmethod(stand_in),
            },
        )
        for theirs in found
    ]


# --- remote-control commands, which the project has registered with ``celery.worker.control``


def serve_commands(commands: NodeCommands, worker: SentWorker) -> None:
    """Add those of the project to ``commands``. Logs which of them are answered by greenworker's own instead."""
    for command, meta in Panel.meta.items():
        function = Panel.data[command]
        if str(getattr(function, "__module__", "")).partition(".")[0] == "celery":
            continue
        for name in filter(None, (command, meta.alias)):
            if name in COMMANDS:
                logger.warning(
                    "Remote-control command %r: greenworker answers it itself, and not by %r", name, function
                )
            elif meta.type == "inspect":
                commands.inspect(_Served(name, function, worker))
            else:
                commands.control(_Served(name, function, worker))


class _Served:
    """A command of the project's as NodeCommands takes it."""

    def __init__(self, name: str, function: Any, worker: SentWorker) -> None:
        self.__name__ = name
        self._function = function
        self._worker = worker

    def __call__(self, node: Node, **arguments: Any) -> Any:
        worker = self._worker
        state = AttributeDict(app=worker.app, hostname=worker.hostname, consumer=worker.consumer, tset=set)
        return self._function(state, **arguments)
