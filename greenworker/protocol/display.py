"""A repr that is bounded in length and depth. Used for argsrepr, error messages and logs.

Strings, built-in containers and exceptions are cut off as they are written. Any other object's repr is built in full
and then truncated.

Unlike in Celery's saferepr, strings keep Python's escapes: a newline in a task's arguments must not start a new line in
the log.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, NoReturn

from greenworker.base.frozen import DICTS

MAX_REPR_CHARS = 1024  # same as Celery's argsrepr
MAX_TEXT_CHARS = 10_000  # for an exception's message
MAX_REPR_LEVELS = 3  # levels of nested containers, same as Celery's task_repr_maxlevels

_EXCEPTION_REPR: Any = BaseException.__repr__
_EXCEPTION_ARGS: Any = BaseException.args  # a subclass may override args with a property
_CONTROLS = re.compile(r"(?!\x1b\[[0-9;]*m)[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
_OFTEN_EMPTY = frozenset({tuple, list, dict})
_SCALARS = frozenset({type(None), bool, float, complex})
_FEW = 10
_SMALL_INT_BITS = 64


class RemoteValue:
    """Stands in for a value that stays in a child process. It has that value's repr, and no serializer accepts it."""

    __slots__ = ("_text", "_type_name")

    def __init__(self, text: str, type_name: str = "object") -> None:
        self._text = text
        self._type_name = type_name

    def __repr__(self) -> str:
        return self._text

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle {self._text}")

    def summary(self, max_chars: int) -> RemoteValue:
        """Return itself for a short number or string, and otherwise one that shows only the type."""
        if self._type_name in {"bool", "int", "float", "str"} and len(self._text) <= max_chars:
            return self
        return RemoteValue(f"<{self._type_name}>")


def bounded_repr(value: Any, max_chars: int = MAX_REPR_CHARS) -> str:
    """Return the repr of ``value``, truncated with ``...`` beyond ``max_chars`` and MAX_REPR_LEVELS.

    Open brackets are still closed, so the result can be a few characters longer. Never raises.
    """
    if value is None or (type(value) in _OFTEN_EMPTY and not value):  # the most common arguments and results
        return repr(value)
    if type(value) is tuple and _is_small_and_flat(value):  # as the arguments of most tasks are
        text = repr(value)
        if len(text) < max_chars:
            return text
    writer = _ReprWriter(max_chars)
    writer.write(value, MAX_REPR_LEVELS)
    return "".join(writer.pieces)


def _is_small_and_flat(values: tuple[Any, ...]) -> bool:
    """Return whether the built-in repr is cheap, and cannot raise."""
    if len(values) > _FEW:
        return False
    for value in values:
        kind = type(value)
        is_short_text = kind is str and len(value) < MAX_REPR_CHARS
        if not (is_short_text or kind in _SCALARS or (kind is int and value.bit_length() <= _SMALL_INT_BITS)):
            return False
    return True


def preview(value: Any) -> str:
    """Return the start of the repr of ``value`` and its type, for an error message."""
    return f"{bounded_repr(value, 80)} ({type(value).__name__})" if value is not None else "nothing"


def safe_str(value: object) -> str:
    """Return ``str(value)``, or a placeholder if that raises."""
    try:
        return str(value)
    except (Exception, SystemExit) as exc:  # __str__ is user code
        return f"<{type(value).__name__}, its str raised {type(exc).__name__}>"


def error_message(error: BaseException | None) -> str:
    """Return an error's message. That of a group says nothing, so its first error stands for it."""
    if not isinstance(error, BaseExceptionGroup):
        return safe_str(error)
    first: BaseException = error
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    text = f"{type(first).__name__}: {safe_str(first)}"
    if others := len(error.exceptions) - 1:
        text += f" (and {others} more)"
    return text


def bounded_text(text: str, max_chars: int) -> str:
    """Return ``text``, truncated with ``...`` to ``max_chars`` characters."""
    return text if len(text) <= max_chars else text[: max(0, max_chars - 3)] + "..."


def escape_controls(text: str) -> str:
    """Escape what could break a line, move the cursor or reverse the text. Keep newlines, tabs and colours."""
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)  # which is valid inside JSON too


def shorten(text: str, max_chars: int = MAX_TEXT_CHARS) -> str:
    """Return ``text``. If it is too long, replace its middle with a note of how much was omitted."""
    if len(text) <= max_chars:
        return text
    end = max_chars // 5
    omitted = len(text) - max_chars
    return f"{text[: max_chars - end]}... [{omitted:,} characters omitted] ...{text[-end:]}"


class _ReprWriter:
    """Collects output up to ``remaining`` characters, and after that only one ``...`` and closing brackets."""

    __slots__ = ("cut", "pieces", "remaining")

    def __init__(self, remaining: int) -> None:
        self.cut = False
        self.remaining = remaining
        self.pieces: list[str] = []

    def write(self, value: Any, levels: int) -> None:
        kind = type(value)
        if kind in _SCALARS:
            self._put(repr(value))
        elif kind is int:
            self._put(_int_repr(value))
        elif isinstance(value, (str, bytes, bytearray)):
            self._put(repr(value[: self.remaining + 1]))  # slice first, to avoid the repr of a huge value
        elif isinstance(value, DICTS):
            self._dict(value, levels)
        elif isinstance(value, (list, tuple, set, frozenset)):
            self._sequence(value, levels)
        elif isinstance(value, BaseException) and kind.__repr__ is _EXCEPTION_REPR:
            self._items(f"{kind.__name__}(", _EXCEPTION_ARGS.__get__(value), ")", levels)
        else:
            self._put(_object_repr(value))

    def _dict(self, value: dict[Any, Any], levels: int) -> None:
        if levels <= 0:
            self._put("{...}")
            return
        self._put("{")
        for number, (key, item) in enumerate(value.items()):
            if not self._separate(number):
                break
            self.write(key, levels - 1)
            self._put(": ")
            self.write(item, levels - 1)
        self.pieces.append("}")

    def _sequence(self, value: Iterable[Any], levels: int) -> None:
        opening, closing = _brackets(value)
        if levels <= 0:
            self._put(f"{opening}...{closing}")
        else:
            self._items(opening, value, closing, levels - 1)

    def _items(self, opening: str, items: Iterable[Any], closing: str, levels: int) -> None:
        self._put(opening)
        for number, item in enumerate(items):
            if not self._separate(number):
                break
            self.write(item, levels)
        self.pieces.append(closing)

    def _separate(self, number: int) -> bool:
        """Write the separator before item ``number``. Return False if there is no space left for the item."""
        if self.remaining <= 0:
            self._cut(", ..." if number else "...")
            return False
        if number:
            self._put(", ")
        return True

    def _put(self, text: str) -> None:
        if len(text) > self.remaining:
            self.pieces.append(text[: self.remaining])
            self._cut("...")
        else:
            self.pieces.append(text)
        self.remaining = max(0, self.remaining - len(text))

    def _cut(self, mark: str) -> None:
        if not self.cut:
            self.pieces.append(mark)
        self.cut = True


def _brackets(value: Iterable[Any]) -> tuple[str, str]:
    if isinstance(value, list):
        return "[", "]"
    if isinstance(value, tuple):
        return "(", ",)" if len(value) == 1 else ")"
    if not value:
        return f"{type(value).__name__}(", ")"
    return ("{", "}") if type(value) is set else (f"{type(value).__name__}({{", "})")


def _int_repr(value: int) -> str:
    try:
        return repr(value)
    except ValueError:  # more digits than sys.get_int_max_str_digits()
        return f"<int of {value.bit_length()} bits>"


def _object_repr(value: Any) -> str:
    try:
        return repr(value)
    except (Exception, SystemExit) as exc:  # __repr__ is user code
        return f"<{type(value).__name__}, its repr raised {type(exc).__name__}>"
