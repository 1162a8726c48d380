"""Base classes for boot steps, both built-in and user-defined.

The names and signatures are Celery's, so porting a step from Celery only takes changing the import.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, ClassVar


class Step[Parent]:
    """One component of a worker or consumer, which is its ``parent``.

    Unlike in Celery, a plain Step can also start and stop. A step keeps its own state, and finds what earlier steps
    provide in attributes of the parent.
    """

    name: ClassVar[str] = ""  # defaults to module.Class
    requires: ClassVar[Collection[Any]] = ()  # steps that must start first: names, classes or "module:Class"
    before: ClassVar[str | None] = None  # start immediately before (or after) the named step
    after: ClassVar[str | None] = None
    near: ClassVar[str | None] = None  # like ``before``, unless a required step starts later
    last: ClassVar[bool] = False  # steps with no position of their own start before these
    enabled: bool = True
    _auto_named: ClassVar[bool] = True

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if vars(cls).get("name"):
            cls._auto_named = False
        elif cls._auto_named:
            cls.name = f"{cls.__module__}.{cls.__qualname__}"

    def __init__(self, parent: Parent | None = None, **options: Any) -> None:
        """Initialize the step. All steps of a blueprint are instantiated before any ``create`` is called."""

    def include_if(self, parent: Parent) -> bool:
        """Return True if this step should be included. Called once, before ``create``."""
        return self.enabled

    def include(self, parent: Parent) -> bool:
        """Create the step if it should be included, and return whether it was."""
        if not self.include_if(parent):
            return False
        self.create(parent)
        return True

    def create(self, parent: Parent) -> Any:
        """Build the step's objects without opening anything. Called once."""

    def start(self, parent: Parent) -> None:
        """Start, and return once later steps can use what this one provides."""

    def close(self, parent: Parent) -> None:
        """Stop accepting new work, without blocking. Called once at shutdown, before ``stop``."""

    def stop(self, parent: Parent) -> None:
        """Stop, and wait for the step's work to finish."""

    def terminate(self, parent: Parent) -> None:
        """Stop immediately, without waiting for running work."""
        self.stop(parent)

    def info(self, parent: Parent) -> Mapping[str, Any] | None:
        """Return the details to show for this step in ``inspect stats``."""
        return {}


class StartStopStep[Parent](Step[Parent]):
    """A step that owns a service: an object with ``start`` and ``stop``, and optionally ``close`` and ``terminate``.

    A subclass either returns the service from ``create`` or ``make``, or overrides ``start`` and ``stop`` and has no
    service.
    """

    service: Any = None

    @property
    def obj(self) -> Any:
        """Celery's name for ``service``."""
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
        if created is not None and created is not self:  # in Celery's documentation, a step is its own service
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


class ConsumerStep[Parent](StartStopStep[Parent]):
    """A step of the consumer blueprint, which is restarted on every reconnect.

    ``stop`` must work with both a dead connection (reconnect) and a live one (shutdown).
    """

    consumers: Sequence[Any] = ()

    def get_consumers(self, channel: Any) -> Iterable[Any] | None:
        """Return a ``kombu.Consumer`` on ``channel`` for each queue of non-task messages to consume.

        Their callbacks run one at a time, in a (green) thread reserved for user-defined steps. They may block, and must
        ack their messages. If a callback raises, the exception is logged and the message is redelivered.
        """
        return ()

    @classmethod
    def takes_messages(cls) -> bool:
        """Return True if the class overrides ``get_consumers``."""
        return cls.get_consumers is not ConsumerStep.get_consumers

    def start(self, parent: Parent) -> None:
        """Create the consumers. They start consuming once all steps have started: see consumer/custom_consumers."""
        super().start(parent)
        if self.takes_messages():
            channel = parent.connection.channel()  # type: ignore[attr-defined]  # only consumers have such steps
            self.consumers = tuple(self.get_consumers(channel) or ())

    def stop(self, parent: Parent) -> None:
        self.consumers = ()  # their connection is closed next, which cancels them
        super().stop(parent)
