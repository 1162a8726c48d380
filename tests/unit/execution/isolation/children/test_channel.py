"""Exceptions keep their class name and text on their way from a child process to the worker."""

import io
import pickle
import threading
from dataclasses import dataclass

import pytest

from greenworker.errors import Retry
from greenworker.execution.isolation.children.channel import Receiver, dumps_with_errors, frame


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
