"""The base classes of boot steps, the worker's own and those that users write.

The names and signatures are Celery's, so that a step written for Celery needs no more than another import.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Generic, TypeVar

Parent = TypeVar("Parent")


class Step(Generic[Parent]):
    """One part of a worker or consumer, which is its ``parent``.

    Unlike a Celery step, a plain Step may start and stop, too. What a step shares with other steps is an attribute that
    the parent's class declares.
    """

    name: ClassVar[str] = ""  # of a class that has none: module.Class
    requires: ClassVar[Collection[Any]] = ()  # the steps that must start before: names, classes or "module:Class"
    before: ClassVar[str | None] = None  # a user's step starts right before or right after the step of this name
    after: ClassVar[str | None] = None
    near: ClassVar[str | None] = None  # as before, unless something that the step requires starts later
    last: ClassVar[bool] = False  # steps that say nothing of their place start before those that are last
    enabled: bool = True
    _named_itself: ClassVar[bool] = True

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if vars(cls).get("name"):
            cls._named_itself = False
        elif cls._named_itself:
            cls.name = f"{cls.__module__}.{cls.__qualname__}"

    def __init__(self, parent: Parent | None = None, **options: Any) -> None:
        """Called for all steps of a blueprint before any of them is created."""

    def include_if(self, parent: Parent) -> bool:
        """Whether this step takes part, asked once, before ``create``."""
        return self.enabled

    def include(self, parent: Parent) -> bool:
        """Create the step if it takes part; returns whether it does."""
        if not self.include_if(parent):
            return False
        self.create(parent)
        return True

    def create(self, parent: Parent) -> Any:
        """Make what the step owns, once. Open nothing yet."""

    def start(self, parent: Parent) -> None:
        """Start, and return when the steps after this one can use what it provides."""

    def close(self, parent: Parent) -> None:
        """The worker shuts down: take no new work. Does not wait. Called once, before ``stop``."""

    def stop(self, parent: Parent) -> None:
        """Stop, and wait until the step's work has ended."""

    def terminate(self, parent: Parent) -> None:
        """Stop now, without waiting for running work."""
        self.stop(parent)

    def info(self, parent: Parent) -> Mapping[str, Any] | None:
        """What remote control (``inspect stats``) shows of this step."""
        return {}


class StartStopStep(Step[Parent]):
    """A step that owns one service object with ``start``, ``stop`` and, where it has them, ``close`` and ``terminate``.

    A subclass returns the service from ``create``, or from ``make``, which must return one. Or it overrides ``start``
    and ``stop``, and has none.
    """

    service: Any = None

    @property
    def obj(self) -> Any:
        """Celery's name of ``service``."""
        return self.service

    @obj.setter
    def obj(self, service: Any) -> None:
        self.service = service

    def make(self, parent: Parent) -> Any:
        """Return the service."""

    def include(self, parent: Parent) -> bool:
        if not self.include_if(parent):
            return False
        created = self.create(parent)
        if created is not None and created is not self:  # in Celery's documentation a step is its own service
            self.service = created
        return True

    def create(self, parent: Parent) -> Any:
        self.service = self.make(parent)

    def start(self, parent: Parent) -> None:
        if self.service is not None:
            self.service.start()

    def close(self, parent: Parent) -> None:
        close = getattr(self.service, "close", None)
        if close is not None:
            close()

    def stop(self, parent: Parent) -> None:
        if self.service is not None:
            self.service.stop()

    def terminate(self, parent: Parent) -> None:
        terminate = getattr(self.service, "terminate", None)
        if terminate is not None:
            terminate()
        else:
            self.stop(parent)


class ConsumerStep(StartStopStep[Parent]):
    """A step of the consumer blueprint, which is stopped and started again at every reconnect.

    ``stop`` may be called with a dead connection (reconnect) or a live one (shutdown), and must work with both.
    """

    consumers: Sequence[Any] = ()

    def get_consumers(self, channel: Any) -> Iterable[Any] | None:
        """The ``kombu.Consumer`` of each queue to take other programs' messages from, made for ``channel``.

        Their callbacks run in a (green) thread for users' steps, one after another. They may wait, and must ack the
        messages. If one raises, that is logged, and the message comes again.
        """
        return ()

    @classmethod
    def takes_messages(cls) -> bool:
        """Whether the class has a ``get_consumers`` of its own."""
        return cls.get_consumers is not ConsumerStep.get_consumers

    def start(self, parent: Parent) -> None:
        """Make the consumers. They begin to consume when all steps have started: see consumer/custom_consumers."""
        super().start(parent)
        if self.takes_messages():
            channel = parent.connection.channel()  # type: ignore[attr-defined]  # only consumers have such steps
            self.consumers = tuple(self.get_consumers(channel) or ())

    def stop(self, parent: Parent) -> None:
        self.consumers = ()  # their connection is closed next, which ends them
        super().stop(parent)
