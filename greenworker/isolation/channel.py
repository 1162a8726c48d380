"""The messages between a worker and its child processes, and how they are pickled.

A child has two sockets. It reads jobs from one. On the other it writes reports, and reads the exceptions that the
worker wants raised in its task, each of which is followed by INTERRUPT_SIGNAL.

Rule: an exception that a task raised always reaches the worker, with its class name and text, even if pickle cannot
carry it.
"""

from __future__ import annotations

import enum
import io
import pickle
import signal
import struct
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

from greenworker.execution.outcome import Outcome
from greenworker.protocol.display import bounded_repr, safe_str
from greenworker.protocol.message import Envelope, TaskMessage

INTERRUPT_SIGNAL = signal.SIGRTMAX - 2  # not SIGUSR1 or SIGUSR2, for which tasks install their own handlers
LENGTH = struct.Struct("Q")
CHUNK_BYTES = 65_536


class Job(NamedTuple):
    """A task for a child to run. ``number`` counts the child's jobs, and ``state`` comes from ``Handoff.export``."""

    number: int
    envelope: Envelope
    message: TaskMessage | None  # only if a custom strategy may have changed it
    route: tuple[str, str, str, bool]  # the delivery's queue, exchange, routing key and redelivered flag
    acks_late: bool
    has_limits: bool
    state: Any


class ReportKind(enum.IntEnum):
    """What a child reports. Each message is a pair of this and a value."""

    READY = 0
    BODY_STARTED = 1  # only for a job with time limits
    BODY_ENDED = 2  # likewise, and for a body that was told to stop
    EVENT = 3  # with the event's type and fields
    DONE = 4  # with a JobResult


class Usage(NamedTuple):
    """What a run took, in seconds: in total, without yielding (``green/block_timer``), and of CPU."""

    total: float
    blocked: float
    cpu: float


class JobResult(NamedTuple):
    """The end of a job. ``state`` goes to ``Handoff.conclude``. ``retire`` means that the child must be replaced."""

    outcome: Outcome
    state: Any
    usage: Usage
    retire: bool


def frame(data: bytes) -> bytes:
    """Return pickled ``data`` as it is written to a socket."""
    return LENGTH.pack(len(data)) + data


class Receiver:
    """Reads framed messages with a socket's ``recv``."""

    def __init__(self, recv: Callable[[int], bytes]) -> None:
        self._recv = recv
        self._buffer = bytearray()

    def receive(self) -> Any:
        """Return the next message. Raise EOFError if the other process is gone, and whatever ``recv`` or pickle do."""
        buffer = self._buffer
        while len(buffer) < LENGTH.size or len(buffer) < (end := LENGTH.size + LENGTH.unpack_from(buffer)[0]):
            try:
                chunk = self._recv(CHUNK_BYTES)
            except ConnectionError:
                chunk = b""
            if not chunk:
                raise EOFError
            buffer += chunk
        self._buffer = buffer[end:]
        return pickle.loads(memoryview(buffer)[LENGTH.size : end])


class RemoteValue:
    """Stands in for a value that stays in the child. It has that value's repr, and no serializer accepts it."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle {self._text}")


def dumps_with_errors(value: Any) -> bytes:
    """Pickle a value that may contain exceptions and RemoteValues. Raise whatever pickle raises for other objects."""
    file = io.BytesIO()
    _ErrorPickler(file).dump(value)
    return file.getvalue()


class _ErrorPickler(pickle.Pickler):
    """Pickle calls an exception's class with its ``args``, which fails or garbles the text for many classes."""

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is RemoteValue:
            return RemoteValue, (repr(obj),)
        if not isinstance(obj, BaseException) or _survives(obj):
            return NotImplemented
        kind = type(obj)
        described = kind if _survives(kind) else (kind.__name__, kind.__module__, safe_str(obj))
        attributes = {name: _portable(value) for name, value in vars(obj).items()}
        # The args are part of the state, since they may contain the exception itself, as those of Celery's Retry do.
        return _new_error, (described,), (tuple(map(_portable, obj.args)), attributes), None, None, _restore_error


def _survives(value: Any) -> bool:
    try:
        copy = pickle.loads(pickle.dumps(value))
        return not isinstance(value, BaseException) or (type(copy) is type(value) and str(copy) == str(value))
    except Exception:  # pickling runs the project's code
        return False


def _portable(value: Any) -> Any:
    return value if isinstance(value, BaseException) or _survives(value) else RemoteValue(bounded_repr(value))


def _new_error(kind: Any) -> BaseException:
    """Create an exception without calling its ``__init__``. ``kind`` is its class, or its name, module and text."""
    if isinstance(kind, tuple):
        name, module, text = kind
        kind = type(name, (Exception,), {"__module__": module, "__str__": lambda _: text})
    error: BaseException = kind.__new__(kind)
    return error


def _restore_error(error: BaseException, state: tuple[tuple[Any, ...], dict[str, Any]]) -> None:
    error.args, attributes = state
    error.__setstate__(attributes)
