"""Keeps secrets out of the texts that stand for a task's arguments. The arguments themselves never change."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

from greenworker.protocol.display import bounded_repr

MASK = "'***'"
_ENDINGS = (
    r"(?:pass(?:word|wd|phrase)|secret|token|(?:api|access|private|secret)[_-]?key|authorization|credentials?)\d?"
)
_SECRET_NAME = re.compile(_ENDINGS + "$", re.IGNORECASE)
_SECRET_LABEL = re.compile(_ENDINGS + r"""(?:['"]: ?|=(?=b?['"]))""", re.IGNORECASE)
# A string, which may have been cut off, or one character. Celery escapes no backslash, so not every quote ends one.
_TOKEN = re.compile(r"""'(?:\\+.|.)*?(?:'(?=[,:)\]}])|\Z)|"(?:\\.|[^"])*"?|.""", re.DOTALL)
_URL_PASSWORD = re.compile(r"""(://[^\s/:@'"]*:)[^\s/'"]+@""")
_POSSIBLE_END = re.compile(r"\\'[,:)\]}]")  # of one of Celery's strings
_RETRY_ARGUMENTS = re.compile(r"(Can't retry \S+\]) .*")
_NOTATION = re.compile(r"[()\[\],]")  # a tuple arrives as a list


def is_redacted(text: str | None, value: Any, describe: Callable[[Any], str] = bounded_repr) -> bool:
    """Return whether ``text`` differs from what a sender writes for ``value`` by default. No header tells."""
    return text is not None and _NOTATION.sub("", text) != _NOTATION.sub("", describe(value))


def without_retry_arguments(text: str) -> str:
    """Remove the arguments that a MaxRetriesExceededError repeats, even if the sender has hidden them."""
    return _RETRY_ARGUMENTS.sub(r"\1", text)


def mask_secrets(text: str, parameters: Sequence[str] = ()) -> str:
    """Mask the values with names such as ``password``, and the passwords in URLs.

    ``parameters`` name the values in the text's leading tuple.
    This edits the text, because a new one made from the arguments would show what the sender has hidden.
    """
    secret = [index for index, name in enumerate(parameters) if _SECRET_NAME.search(name)]
    if secret and text.startswith(("(", "[")):
        text = _mask_positions(text, secret)
    start = 0
    while label := _SECRET_LABEL.search(text, start):
        start = label.end()
        text = text[:start] + MASK + text[_value_end(text, start) :]
    return _URL_PASSWORD.sub(r"\1***@", text)


def _mask_positions(text: str, positions: Sequence[int]) -> str:
    start = 1
    for index in range(max(positions) + 1):
        end = _value_end(text, start)
        if _POSSIBLE_END.search(text, start, end):  # the later positions are unknown
            return text[:start] + "..."
        if index in positions and end > start:
            text = text[:start] + MASK + text[end:]
            end = start + len(MASK)
        if not text.startswith(",", end):
            break
        start = end + (2 if text.startswith(", ", end) else 1)
    return text


def _value_end(text: str, start: int) -> int:
    depth = 0
    for token in _TOKEN.finditer(text, start):
        if depth == 0 and token[0] in ",)]}":
            return token.start()
        if token[0] in "([{":
            depth += 1
        elif token[0] in ")]}":
            depth -= 1
    return len(text)
