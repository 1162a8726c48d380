"""How values travel to and from the server.

PostgreSQL's text cannot hold NUL or half a surrogate pair, nor much else if the database is not UTF-8, and names come
from users. So every string is stored with JSON's escapes (except for quotes), and comes back without them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any

_dumps = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode
_ESCAPE = re.compile(r"\\(.)")
_ESCAPED_AGAIN = {'"': '\\"', "\\": "\\" * 4}


class TextArray(tuple[str, ...]):
    """A parameter of type ``text[]``. A list or a dict is ``jsonb``."""

    __slots__ = ()


def number_array(numbers: Iterable[int | str]) -> str:
    """Return a parameter for an array of integers."""
    return "{" + ",".join(map(str, numbers)) + "}"


def to_parameter(value: Any) -> str | bytes | None:
    """Return a parameter as text, whose type the server infers, or as bytes for ``bytea``."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, (int, float)):
        return str(value)
    text = _dumps(value)
    if "\\" in text:
        text = _ESCAPE.sub(lambda match: _ESCAPED_AGAIN.get(match[1]) or "\\" + match[0], text)
    if isinstance(value, str):
        return str(json.loads(text))
    return "{" + text[1:-1] + "}" if isinstance(value, TextArray) else text


def from_column(value: Any) -> Any:
    """Return a column of a result with the strings that were stored."""
    if isinstance(value, str):
        return json.loads('"' + value.replace('"', '\\"') + '"') if "\\" in value else value
    if isinstance(value, list):
        return [from_column(each) for each in value]
    return value
