"""For testing what an App sends: a publisher that records messages instead of sending them, and an assertion."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

from greenworker.app.send.publishers import SignallingPublisher
from greenworker.app.task import Task
from greenworker.app.typed.hints import detach
from greenworker.broker.publisher import Outgoing, Publisher, Replacement
from greenworker.protocol.message import TaskMessage, decode_task
from greenworker.protocol.serialization import decode, encode
from greenworker.settings.model import SERIALIZERS


class HasModulePath(Protocol):
    """One of Django's tasks."""

    @property
    def module_path(self) -> str: ...


class RecordingPublisher:
    """A Publisher that appends messages to ``sent``."""

    can_park = True

    def __init__(self) -> None:
        self.sent: list[Outgoing] = []

    @property
    def blocked(self) -> str | None:
        return None

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        self.sent.extend(messages)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        self.publish([each.outgoing for each in replacements])
        for each in replacements:
            each.delivery.ack()

    def is_empty(self, queue: str) -> bool:
        return False

    def close(self) -> None:
        """Do nothing."""


class Enqueued:
    """A callable that asserts that a task was sent. ``messages`` lists everything sent, and ``clear`` resets it."""

    def __init__(self) -> None:
        self._recording = RecordingPublisher()
        self.publisher: Publisher = SignallingPublisher(self._recording)

    @property
    def messages(self) -> list[TaskMessage]:
        """The messages sent so far, decoded as a worker would."""
        return [decode_task(outgoing.envelope, SERIALIZERS) for outgoing in self._recording.sent]

    def clear(self) -> None:
        """Forget the messages sent so far."""
        self._recording.sent.clear()

    def __call__(
        self,
        task: Task | HasModulePath | str,
        *,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        count: int | None = None,
    ) -> list[TaskMessage]:
        """Assert that ``task`` was sent ``count`` times (None: at least once), and return the messages.

        If ``args`` or ``kwargs`` are given, only messages with exactly those match. They are compared as a worker would
        receive them, so a tuple equals a list.
        """
        __tracebackhide__ = True
        if hasattr(task, "module_path"):
            task = task.module_path
        name = task if isinstance(task, str) else task.name
        found = [message for message in self.messages if message.task == name]
        typed = None if isinstance(task, str) else task.typed_call
        if typed is not None:
            args = args and detach(typed.dump_positional(args), {})[0]
            kwargs = kwargs and detach(*typed.dump_partial((), kwargs))[1]
        if args is not None:
            found = [message for message in found if list(message.args) == _as_sent(list(args))]
        if kwargs is not None:
            found = [message for message in found if message.kwargs == _as_sent(dict(kwargs))]
        if len(found) != count if count is not None else not found:
            raise AssertionError(self._failure_message(_format_call(name, args, kwargs), count, len(found)))
        return found

    def _failure_message(self, wanted: str, count: int | None, found: int) -> str:
        sent = (
            "\n".join(f"  {_format_call(each.task, each.args, each.kwargs)}" for each in self.messages) or "  nothing"
        )
        times = "at least once" if count is None else f"{count} time(s)"
        return f"expected {wanted} to be sent {times}, but it was sent {found} time(s); the sent tasks were:\n{sent}"


def _as_sent(value: Any) -> Any:
    """Return ``value`` after a JSON round trip."""
    body, content_type, content_encoding = encode(value, "json")
    return decode(body, content_type, content_encoding, ("json",))


def _format_call(name: str, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None) -> str:
    """Format a task call for error messages. None stands for any arguments."""
    given = ["..."] if args is None else [repr(value) for value in args]
    given += ["**..."] if kwargs is None else [f"{key}={value!r}" for key, value in kwargs.items()]
    return f"{name}({', '.join(given)})"
