"""Jobs and reports survive their way between a worker and a child, and exceptions keep their class name and text."""

import io
import pickle
import threading
from dataclasses import dataclass

import pytest

from greenworker.base.observations import BodyEnded, CallEnded, CallStarted, Connecting
from greenworker.errors import Retry
from greenworker.execution.isolation.children.channel import (
    Job,
    Receiver,
    dumps_with_errors,
    flatten_step,
    frame,
    pickle_if_small,
    unflatten_steps,
)
from greenworker.protocol.message import Envelope


class FormattingError(Exception):
    def __init__(self, order):
        super().__init__(f"order {order}")


class LockedError(Exception):
    def __init__(self, text):
        super().__init__(text)
        self.lock, self.status = threading.Lock(), 503


@dataclass(frozen=True)
class CommandError(Exception):
    status: int
    args: None = None  # hides the exception's own


class ResponseError(LockedError):
    def __str__(self):
        return f"locked: {self.lock.locked()}"  # fails without the attribute that stays in the child


def local_error():
    class LocalError(Exception):
        def __str__(self):
            return "custom text"

    return LocalError()


@pytest.mark.parametrize(
    "error",
    [
        FileNotFoundError(2, "gone", "a.txt"),
        FormattingError(7),
        LockedError("busy"),
        local_error(),
        CommandError(2),
        ResponseError("busy"),
        ExceptionGroup("several", [LockedError("busy")]),
    ],
)
def test_exception_name_and_text_survive_pickling(error):
    retry = pickle.loads(dumps_with_errors(Retry(exc=error, signature={"queue": "later"})))
    assert (type(retry.exc).__name__, str(retry.exc)) == (type(error).__name__, str(error))
    assert getattr(retry.exc, "status", None) == getattr(error, "status", None)
    assert retry.signature == {"queue": "later"}


def test_self_referencing_exception_survives_pickling():
    error = LockedError("busy")
    error.args = (error, 7)  # as in Celery's Retry
    copy = pickle.loads(dumps_with_errors(error))
    assert (type(copy), copy.args, copy.status) == (LockedError, (copy, 7), 503)


def test_fragmented_messages_are_reassembled():
    stream = io.BytesIO(b"".join(frame(pickle.dumps(each)) for each in ("one", "two")))
    receiver = Receiver(lambda size: stream.read(5))
    assert [receiver.receive(), receiver.receive()] == ["one", "two"]
    with pytest.raises(EOFError):
        receiver.receive()


@pytest.mark.parametrize(
    ("body", "header", "is_kept"), [(b"[]", "a", True), (b"x" * 3_000, "a", False), (b"[]", "a" * 3_000, False)]
)
def test_only_a_small_envelope_is_pickled_ahead_and_each_reaches_the_child(body, header, is_kept):
    envelope = Envelope(body, "application/json", "utf-8", {"tenant": header}, {"priority": 3})
    pickled = pickle_if_small(envelope)
    job = Job(1, pickled or envelope, None, ("q", "", "q", False, ""), acks_late=False, has_limits=False, state=None)
    assert (pickled is not None) == is_kept
    assert Job.unflatten(*pickle.loads(pickle.dumps(job.flatten()))).envelope == envelope


def test_an_envelope_that_cannot_be_pickled_is_left_to_its_slot():
    assert pickle_if_small(Envelope(b"[]", None, None, {"lock": threading.Lock()}, {})) is None


def test_held_steps_keep_their_classes_and_times():
    steps = [Connecting(is_finished=True), CallStarted(1, "a:80"), CallEnded(1, status=200), BodyEnded(1)]
    earlier = unflatten_steps([flatten_step(step, 7.0) for step in steps])
    assert [(type(step), step, at) for step, at in earlier.steps] == [(type(step), step, 7.0) for step in steps]
