"""Celery's result format: task states, result documents, and serialized exceptions.

The format follows celery.backends.base of Celery 5.7 (``_get_result_meta``, ``prepare_exception``,
``exception_to_python``).
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from types import ModuleType
from typing import Any

from greenworker import errors
from greenworker.errors import EncodeError, MalformedMessage, ResultsError
from greenworker.protocol import fields
from greenworker.protocol.display import bounded_repr, preview, shorten
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.serialization import encode

PENDING = "PENDING"
RECEIVED = "RECEIVED"
STARTED = "STARTED"
SUCCESS = "SUCCESS"
FAILURE = "FAILURE"
RETRY = "RETRY"
REVOKED = "REVOKED"
REJECTED = "REJECTED"
IGNORED = "IGNORED"

READY_STATES = frozenset({SUCCESS, FAILURE, REVOKED})
EXCEPTION_STATES = frozenset({RETRY, FAILURE, REVOKED})

_MAX_NAME_CHARS = 200
MAX_ARGUMENT_CHARS = 100_000  # per exception argument; longer ones are shortened

# Our exceptions that have a Celery equivalent, with the module and name under which Celery's clients know it.
_CELERY_NAMES: Mapping[type[BaseException], tuple[str, str]] = {
    errors.SoftTimeLimitExceeded: ("billiard.exceptions", "SoftTimeLimitExceeded"),
    errors.TimeLimitExceeded: ("billiard.exceptions", "TimeLimitExceeded"),
    errors.WorkerLostError: ("billiard.exceptions", "WorkerLostError"),
    errors.TaskRevokedError: ("celery.exceptions", "TaskRevokedError"),
    errors.ChordError: ("celery.exceptions", "ChordError"),
    errors.NotRegistered: ("celery.exceptions", "NotRegistered"),
    errors.MaxRetriesExceededError: ("celery.exceptions", "MaxRetriesExceededError"),
    errors.Ignore: ("celery.exceptions", "Ignore"),
    errors.Reject: ("celery.exceptions", "Reject"),
    errors.Retry: ("celery.exceptions", "Retry"),
}
_BY_CELERY_NAME = {names: cls for cls, names in _CELERY_NAMES.items()}


@dataclass(slots=True)
class ResultMeta:
    """A task's stored result. ``result`` is the return value, or the exception if the state is in EXCEPTION_STATES.

    ``reply_to`` and ``correlation_id`` are not part of the document. They tell the rpc store where to send it.
    Nor is ``extra_ttl``, the seconds for which it is kept in addition to ``[results] expires``.
    """

    task_id: str
    status: str
    result: Any = None
    traceback: str | None = None
    children: list[Any] = field(default_factory=list)
    date_done: datetime | None = None  # aware UTC
    parent_id: str | None = None
    group_id: str | None = None
    reply_to: str | None = field(default=None, compare=False)
    correlation_id: str | None = field(default=None, compare=False)
    extra_ttl: float = field(default=0.0, compare=False)

    @classmethod
    def of(cls, message: TaskMessage, status: str, result: Any, **more: Any) -> ResultMeta:
        """Return a result for the task of ``message``. ``more`` sets further fields."""
        return cls(
            message.id,
            status,
            result,
            parent_id=message.parent_id,
            group_id=message.group,
            reply_to=message.reply_to,
            correlation_id=message.correlation_id,
            **more,
        )


def encode_meta(meta: ResultMeta, serializer: str = "json") -> dict[str, Any]:
    """Return Celery's document for ``meta``, with the keys in Celery's order. date_done is set only in a final state.

    ``serializer`` is the one the document will be encoded with; exception arguments that it cannot encode are converted
    to text. An unserializable return value is only detected when the document is encoded.
    """
    result = meta.result
    if isinstance(result, BaseException) and meta.status in EXCEPTION_STATES:
        result = encode_exception(result, serializer)
    done = meta.date_done if meta.status in READY_STATES else None
    document = {
        "status": meta.status,
        "result": result,
        "traceback": fields.text(meta.traceback, "traceback"),
        "children": meta.children,
        "date_done": None if done is None else done.isoformat(),
    }
    if meta.group_id:
        document["group_id"] = meta.group_id
    if meta.parent_id:
        document["parent_id"] = meta.parent_id
    document["task_id"] = meta.task_id
    return document


def decode_meta(document: Any) -> ResultMeta:
    """Parse a result document stored by Celery or greenworker. Raise ResultsError if it is invalid."""
    if not isinstance(document, Mapping):
        raise ResultsError(f"stored result: expected a mapping, got {preview(document)}")
    try:
        status = fields.required_text(document.get("status"), "status")
        traceback = fields.text(document.get("traceback"), "traceback")
        return ResultMeta(
            task_id=fields.required_text(document.get("task_id"), "task_id"),
            status=status,
            result=_decode_result(document.get("result"), status, traceback),
            traceback=traceback,
            children=fields.sequence(document.get("children"), "children") or [],
            date_done=fields.point_in_time(document.get("date_done"), "date_done"),
            parent_id=fields.text(document.get("parent_id"), "parent_id"),
            group_id=fields.text(document.get("group_id"), "group_id"),
        )
    except MalformedMessage as exc:
        raise ResultsError(f"stored result {preview(document.get('task_id'))}: {exc.reason}") from None


def encode_exception(exc: BaseException, serializer: str = "json") -> dict[str, Any]:
    """Return ``exc`` in Celery's format: exc_type, exc_message (the list of its arguments) and exc_module.

    Arguments that ``serializer`` cannot encode are converted to text. Our exceptions that have a Celery equivalent are
    stored under Celery's names, so that its clients can catch them.
    """
    cls = type(exc)
    module, name = _CELERY_NAMES.get(cls, (cls.__module__, cls.__qualname__))
    return {
        "exc_type": name,
        "exc_message": [_encodable(arg, serializer) for arg in _arguments(exc)],
        "exc_module": module,
    }


def decode_exception(document: Mapping[str, Any]) -> Exception:
    """Rebuild a stored exception. If its class is not loaded in this process, use a placeholder of the same name.

    The document is untrusted, so nothing is imported and only subclasses of Exception are instantiated: it must not be
    able to call ``os.system``, or to raise SystemExit or GreenletExit in the reader. Never raises.
    """
    module, name = document.get("exc_module"), document.get("exc_type")
    cls = _find_class(module, name) or _placeholder_class(module, name)
    message = document.get("exc_message", "")
    args = message if isinstance(message, (list, tuple)) else (message,)
    for base in cls.__mro__:
        if base is Exception and cls is not Exception:
            break
        try:
            if issubclass(base, Exception):
                return base(*args)
        except Exception:  # __init__ is user code and may take other arguments; Celery too uses the nearest base class
            continue
    return Exception(f"{cls}({bounded_repr(message)})")


def _decode_result(result: Any, status: str, traceback: str | None) -> Any:
    if status in EXCEPTION_STATES and isinstance(result, Mapping) and "exc_type" in result:
        exc = decode_exception(result)
        if isinstance(exc, errors.NotRegistered):  # it has no frames, so ``traceback`` holds the worker's explanation
            exc.explanation = traceback or f"no task is named {', '.join(map(bounded_repr, exc.args))}"
        return exc
    return result


def _find_class(module: Any, name: Any) -> type[Exception] | None:
    if not isinstance(module, str) or not isinstance(name, str):
        return None
    if (module, name) in _BY_CELERY_NAME:
        found: Any = _BY_CELERY_NAME[module, name]
    else:
        found = builtins if module == "builtins" else sys.modules.get(module)
        for part in name.split("."):
            # vars(), not getattr(): a module's __getattr__ may import something
            found = vars(found).get(part) if isinstance(found, (ModuleType, type)) else None
    return found if isinstance(found, type) and issubclass(found, Exception) else None


def _placeholder_class(module: Any, name: Any) -> type[Exception]:
    """Create an exception class with the name of one that is not loaded here."""
    return type(_identifier(name, "Exception"), (Exception,), {"__module__": _identifier(module, errors.__name__)})


def _identifier(name: Any, default: str) -> str:
    if not isinstance(name, str):
        return default
    return name[:_MAX_NAME_CHARS].encode("utf-8", "replace").decode().replace("\0", "?") or default


def _arguments(exc: BaseException) -> tuple[Any, ...]:
    try:
        return tuple(exc.args)
    except Exception:  # a subclass may override args with a property
        return (bounded_repr(exc),)


def _encodable(arg: Any, serializer: str) -> Any:
    if isinstance(arg, str):  # shorten before encoding, which takes a second for 50 MB
        return shorten(arg, MAX_ARGUMENT_CHARS)
    if isinstance(arg, (bytes, bytearray)) and len(arg) > MAX_ARGUMENT_CHARS:
        return bounded_repr(arg)
    try:
        body, _, _ = encode(arg, serializer)
    except EncodeError:
        return bounded_repr(arg)
    return arg if len(body) <= MAX_ARGUMENT_CHARS else f"{bounded_repr(arg)} [shortened: it has {len(body):,} bytes]"
