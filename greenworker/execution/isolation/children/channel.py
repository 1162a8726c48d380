"""The messages between a worker and its child processes, and how they are pickled.

A child has two sockets. It reads jobs from one. On the other it writes reports, and reads the exceptions that the
worker wants raised in its task, each of which is followed by INTERRUPT_SIGNAL.

Rule: each of the project's objects in a report is pickled by itself (``Packed``), so that it cannot spoil the rest. An
exception always reaches the worker with its class name and text, even if pickle cannot carry it.
"""

from __future__ import annotations

import enum
import io
import pickle
import signal
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields
from operator import attrgetter
from typing import Any, NamedTuple

from greenworker.base.observations import BodyEnded, CallEnded, CallObservation, CallStarted, Connecting, Earlier
from greenworker.base.stopwatch import Breakdown
from greenworker.execution.outcome import Outcome, Succeeded
from greenworker.protocol.display import RemoteValue, bounded_repr, safe_str
from greenworker.protocol.message import Envelope, TaskMessage

INTERRUPT_SIGNAL = signal.SIGRTMAX - 2  # not SIGUSR1 or SIGUSR2, for which tasks install their own handlers
LENGTH = struct.Struct("Q")
CHUNK_BYTES = 65_536
MAX_KEPT_BYTES = 2_048  # of an envelope that is pickled while its task still waits
MAX_ERROR_DEPTH = 4  # of exceptions within exceptions that are taken apart

_STEP_CLASSES = Connecting, CallStarted, CallEnded, BodyEnded
_envelope_values = attrgetter(*(each.name for each in fields(Envelope)))


def pickle_if_small(envelope: Envelope) -> bytes | None:
    """Return what ``Job.flatten`` takes in place of ``envelope``, or None if that is not worth its memory."""
    if len(envelope.body) > MAX_KEPT_BYTES:
        return None
    try:
        data = pickle.dumps(_envelope_values(envelope))
    except Exception:  # a header may have a type of the project's. The task's slot gets the same error, and reports it
        return None
    if len(data) > MAX_KEPT_BYTES:
        return None
    return data


class Job(NamedTuple):
    """A task for a child to run. ``number`` counts the child's jobs, and ``state`` comes from ``Handoff.export``."""

    number: int
    envelope: Any  # an Envelope. Before ``flatten``, it may also be the result of ``pickle_if_small``
    message: TaskMessage | None  # only if a custom strategy may have changed it
    route: tuple[str, str, str, bool, str]  # the delivery's queue, exchange, routing key, redelivered and fetched_from
    acks_late: bool
    has_limits: bool
    state: Any
    may_report_late: bool = False  # its successful calls: see ``execution/scheduling/sampling``

    def flatten(self) -> tuple[Any, ...]:
        """Return it as plain tuples. Pickle looks up each class on both sides, which takes longer than all the rest."""
        number, envelope, *rest = self
        if isinstance(envelope, Envelope):
            envelope = _envelope_values(envelope)
        return number, envelope, rest

    @classmethod
    def unflatten(cls, number: int, envelope: Any, rest: list[Any]) -> Job:
        if isinstance(envelope, bytes):
            envelope = pickle.loads(envelope)
        return cls(number, Envelope(*envelope), *rest)


class FunctionCall(NamedTuple):
    """A function that a project's strategy has given to the pool. A child takes it in place of a flattened Job."""

    number: int
    function: Callable[[], Any]


class ReportKind(enum.IntEnum):
    """What a child reports. Each message is a pair of this and a value."""

    READY = 0  # with whether worker_process_init has opened a port
    BODY_STARTED = 1  # only for a job with time limits
    BODY_ENDED = 2  # likewise, and for a body that was told to stop or has links; with Request.has_succeeded
    EVENT = 3  # with the event's type and fields
    DONE = 4  # with a flattened JobResult, or for a FunctionCall with its result and whether the child must be replaced
    STACK = 5  # with the job's number and the locations of its body and of its threads, every few seconds
    OBSERVED = 6  # with the job's number and an Observation
    PAUSED = 7  # the time limits stop while the run waits for a full database server
    RESUMED = 8  # with the seconds that the body has had so far
    SUCCESSOR_SENT = 9  # the task has sent its retry or replacement, so it is not lost if the worker dies
    HANDLING = 10  # the project's handler for SIGTERM has taken a termination, so the task may go on
    HELD_STEPS = 11  # with the job's number and a list of what ``flatten_step`` returns


class Usage(NamedTuple):
    """What a run took, in seconds: in total, of computing, and of waiting for a core. And its queries."""

    total: float
    cpu: float
    core_wait: float
    queries: int = 0


class JobResult(NamedTuple):
    """The end of a job. ``state`` goes to ``Handoff.conclude``. ``retire`` means that the child must be replaced."""

    outcome: Outcome
    state: Any
    usage: Usage
    retire: bool
    breakdown: Breakdown | None = None

    def flatten(self) -> tuple[Any, ...]:
        """See ``Job.flatten``."""
        breakdown = self.breakdown and tuple(self.breakdown)
        has_returned_none = type(self.outcome) is Succeeded and self.outcome.value is None
        return None if has_returned_none else self.outcome, self.state, tuple(self.usage), self.retire, breakdown

    @classmethod
    def unflatten(
        cls, outcome: Outcome | None, state: Any, usage: tuple[Any, ...], retire: bool, breakdown: Any
    ) -> JobResult:
        if outcome is None:
            outcome = Succeeded(None)
        return cls(outcome, state, Usage(*usage), retire, breakdown and Breakdown(*breakdown))


type FlatStep = tuple[int, tuple[Any, ...], float]


def flatten_step(step: CallObservation, at: float) -> FlatStep:
    """Return a step of a call, with its monotonic time. See ``Job.flatten``."""
    return _STEP_CLASSES.index(type(step)), tuple(step), at


def unflatten_steps(steps: list[FlatStep]) -> Earlier:
    """Return the observation that these steps make up."""
    return Earlier([(_STEP_CLASSES[kind](*values), at) for kind, values, at in steps])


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


class Packed:
    """One of the project's objects, pickled by itself. ``data`` is None if it cannot be.

    Unpickling this never fails. It gives the object, or else a RemoteValue, or for an exception a copy that is rebuilt
    from its class, arguments and attributes. Pickle itself calls an exception's class with its ``args``, which fails or
    garbles the text for many classes.
    """

    def __init__(self, value: Any, depth: int = 0) -> None:
        self.data: bytes | None = None
        with suppress(Exception):  # pickling runs the project's code
            self.data = pickle.dumps(value)
        if not isinstance(value, BaseException) or depth == MAX_ERROR_DEPTH:
            self._reduced: tuple[Any, ...] = _unpack, (self.data, bounded_repr(value))
            return
        kind, own_args = type(value), vars(BaseException)["args"].__get__(value)  # a subclass may hide them
        # None stands for the exception itself, which is among the arguments of Celery's Retry.
        args = [None if each is value else (Packed(each, depth + 1),) for each in own_args]
        attributes = {name: Packed(each, depth + 1) for name, each in vars(value).items()}
        parts = _ErrorParts(Packed(kind), kind.__name__, kind.__module__, safe_str(value), args, attributes)
        self._reduced = _unpack_error, (self.data, parts)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


class _ErrorParts(NamedTuple):
    kind: Any
    name: str
    module: str
    text: str
    args: list[tuple[Any] | None]
    attributes: dict[str, Any]


def _unpack(data: bytes | None, text: str) -> Any:
    with suppress(Exception):  # unpickling runs the project's code, and may import what only the child can
        if data is not None:
            return pickle.loads(data)
    return RemoteValue(text)


def _unpack_error(data: bytes | None, parts: _ErrorParts) -> BaseException:
    """Return the first of these that has the right class and text: pickle's copy, a rebuilt one, and two stand-ins."""
    error: BaseException = _unpack(data, "")
    if type(error) is parts.kind and safe_str(error) == parts.text:
        return error
    members = {"__module__": parts.module, "__str__": lambda _: parts.text}
    with suppress(Exception):  # the class is unknown here, or insists on arguments as ExceptionGroup does
        error = _rebuild(parts.kind, parts)
        return error if safe_str(error) == parts.text else _rebuild(type(parts.name, (parts.kind,), members), parts)
    return _rebuild(type(parts.name, (Exception,), members), parts)


def _rebuild(kind: Any, parts: _ErrorParts) -> BaseException:
    """Create an exception without calling its ``__init__`` or its ``__setattr__``, which a frozen dataclass refuses."""
    error: BaseException = kind.__new__(kind)
    BaseException.__init__(error, *(error if each is None else each[0] for each in parts.args))
    vars(error).update(parts.attributes)
    return error


def dumps_with_errors(value: Any) -> bytes:
    """Pickle a value that may contain exceptions and RemoteValues. Raise whatever pickle raises for other objects."""
    file = io.BytesIO()
    _ErrorPickler(file).dump(value)
    return file.getvalue()


class _ErrorPickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is RemoteValue:
            return RemoteValue, (repr(obj),)
        return Packed(obj).__reduce__() if isinstance(obj, BaseException) else NotImplemented
