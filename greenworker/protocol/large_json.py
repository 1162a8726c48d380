"""Reads and writes large JSON piece by piece, so that other green threads run in between.

The standard library's C code does all of a text in one call, without a turn for anybody: 35 ms for a megabyte of small
objects. A native thread would not help, since that code keeps the GIL. So it is given one piece at a time: some members
of an array or an object, or a part of a string. What comes out is what it would have made of the whole.
"""

from __future__ import annotations

import json
import json.decoder
import re
import uuid
from collections.abc import Callable, Iterator
from typing import Any

from kombu.utils.json import JSONEncoder

from greenworker.base.threads import let_others_run
from greenworker.protocol.large_values import PIECE_CHARS, Parts, size_of
from greenworker.protocol.shelter import without_full_collections
from greenworker.protocol.slices import joined

_SPACE = re.compile(r"[ \t\n\r]*")
_COLON = re.compile(r"[ \t\n\r]*:[ \t\n\r]*")
_AFTER_MEMBER = re.compile(r"[ \t\n\r]*(?:(,)[ \t\n\r]*|[\]}])")
_BEGINNING = re.compile(r'\{[ \t\n\r]*"[^"]{0,40}"|\[+|"|')  # what members of one kind have in common
_BRACKETS = {"[": "[]", "{": "{}"}
_ESCAPE_CHARS = len(r"\ud83d")
_scan_string: Callable[[str, int], tuple[str, int]] = vars(json.decoder)["scanstring"]
_scan_plain = json.JSONDecoder().raw_decode


def read(text: str, decoder: json.JSONDecoder, piece_chars: int = PIECE_CHARS) -> Any:
    """As ``decoder.decode(text)``. The decoder's only option may be ``object_hook``, which may see an object twice."""
    reader = _Reader(text, decoder, piece_chars)
    with without_full_collections():
        value, end = reader.value(reader.skip_space(0))
    if reader.skip_space(end) < len(text):
        raise json.JSONDecodeError("Extra data", text, reader.skip_space(end))
    return value


class _Reader:
    """Methods take the position at which something begins, and return it with the position after it."""

    def __init__(self, text: str, decoder: json.JSONDecoder, piece_chars: int) -> None:
        self._text = text
        self._decoder = decoder
        self._piece_chars = max(piece_chars, 3 * _ESCAPE_CHARS)
        self._guard = uuid.uuid4().hex  # one more key, so that the hook does not take some members for a whole object

    def skip_space(self, start: int) -> int:
        found = _SPACE.match(self._text, start)
        return found.end() if found else start

    def value(self, start: int) -> tuple[Any, int]:
        first = self._text[start : start + 1]
        if first == '"':
            return self._string(start)
        if first in _BRACKETS:
            return self._container(start, _BRACKETS[first])
        return self._decoder.raw_decode(self._text, start)

    def _container(self, start: int, brackets: str) -> tuple[Any, int]:
        text = self._text
        whole: dict[str, Any] | list[Any] = {} if brackets == "{}" else []
        add = whole.update if isinstance(whole, dict) else whole.extend
        at = self.skip_space(start + 1)
        goes_on = not text.startswith(brackets[1], at)
        while goes_on:
            let_others_run()
            members, at = self._some_members(at, brackets) or self._one_member(at, brackets)
            add(members)
            at = self.skip_space(at)
            goes_on = text.startswith(",", at)
            if goes_on:
                at = self.skip_space(at + 1)
            elif not text.startswith(brackets[1], at):
                raise json.JSONDecodeError("Expecting ',' delimiter", text, at)
        hook: Any = self._decoder.object_hook
        return hook(whole) if hook and isinstance(whole, dict) else whole, at + 1

    def _some_members(self, start: int, brackets: str) -> tuple[Any, int] | None:
        """Those that are whole in the next piece; None if the first is not, or is no JSON.

        Where the last one ends is guessed first. A wrong guess does no harm: what is cut in the middle of a member has
        a string or a bracket that is not closed, and is refused.
        """
        piece = self._text[start : start + self._piece_chars]
        opening = "[" if brackets == "[]" else f'{{"{self._guard}":0,'
        for end in _cuts(piece, has_keys=brackets == "{}"):
            try:
                members, read_to = self._decoder.raw_decode(f"{opening}{piece[:end]}{brackets[1]}")
            except json.JSONDecodeError:
                continue
            if isinstance(members, dict):
                del members[self._guard]
            return members, start + read_to - len(opening) - 1  # before ``end``, if the real bracket came first
        return None

    def _one_member(self, start: int, brackets: str) -> tuple[Any, int]:
        if brackets == "[]":
            value, end = self.value(start)
            return [value], end
        if not self._text.startswith('"', start):
            raise json.JSONDecodeError("Expecting property name enclosed in double quotes", self._text, start)
        key, end = self._string(start)
        colon = _COLON.match(self._text, end)
        if colon is None:
            raise json.JSONDecodeError("Expecting ':' delimiter", self._text, self.skip_space(end))
        value, end = self.value(colon.end())
        return {key: value}, end

    def _string(self, start: int) -> tuple[str, int]:
        text, parts, at = self._text, list[str](), start + 1
        while at < len(text):
            piece = text[at : at + self._piece_chars]
            if len(piece) == self._piece_chars:
                piece = _without_cut_escape(piece)
            try:
                part, end = _scan_string(f'{piece}"', 0)
            except json.JSONDecodeError as exc:
                raise json.JSONDecodeError(exc.msg, text, max(start, at + exc.pos)) from None
            if end <= len(piece):
                return "".join([*parts, part]), at + end
            if "\ud800" <= part[-1] <= "\udbff" and part[-1] != piece[-1] and len(part) > 1:
                part, piece = part[:-1], piece[:-_ESCAPE_CHARS]  # the other half of the character may follow
            parts.append(part)
            at += len(piece)
            let_others_run()
        raise json.JSONDecodeError("Unterminated string starting at", text, start)


def _without_cut_escape(piece: str) -> str:
    """A ``piece`` of a string, up to the escape at its end, which may not be whole."""
    last = piece.rfind("\\", -_ESCAPE_CHARS)
    if last < 0:
        return piece
    backslashes = last + 1 - len(piece[:last].rstrip("\\"))  # in a row; two of them stand for one
    return piece[: last + 1 - backslashes % 2]


def _cuts(piece: str, *, has_keys: bool) -> Iterator[int]:
    """Where the last whole member in ``piece`` probably ends, and then where it surely does."""
    members = _members(piece, has_keys=has_keys)
    end, following = next(members, (0, 0))
    if not end:
        return
    bracket = piece[end - 1] if piece[end - 1] in "]}" else ""
    beginning = _BEGINNING.match(piece, following)
    if beginning is not None and "," in piece[end:following]:  # it ends as the first one does, and is followed alike
        found = piece.rfind(bracket + piece[end : beginning.end()], len(piece) // 2)
        if found > 0:
            yield found + len(bracket)
    yield max(members, default=(end, following))[0]


def _members(piece: str, *, has_keys: bool) -> Iterator[tuple[int, int]]:
    """For each member that is whole in ``piece``: where it ends, and where what follows it begins."""
    at = 0
    while True:
        try:
            _, end = _scan_plain(piece, at)
            if has_keys:
                colon = _COLON.match(piece, end)
                if colon is None:
                    return
                _, end = _scan_plain(piece, colon.end())
        except json.JSONDecodeError:
            return
        after = _AFTER_MEMBER.match(piece, end)
        if after is None:  # a number may go on in the next piece
            return
        at = after.end()
        yield end, at
        if not after[1]:
            return


# --- writing ---------------------------------------------------------------------------------------------------------


def write(value: Any, encode: Callable[[Any], str]) -> str:
    """``encode(value)``; see ``pieces``. Other green threads run meanwhile."""
    written = joined(map(str.encode, pieces(value, encode)))
    let_others_run()
    return written.decode()


def pieces(
    value: Any, encode: Callable[[Any], str], piece_chars: int = PIECE_CHARS, within: tuple[int, ...] = ()
) -> Iterator[str]:
    """``encode(value)`` in pieces; raises what that raises. It must write ASCII, with the usual separators, and bytes
    as kombu does. ``within``: see Parts.
    """
    if size_of(value, piece_chars) <= piece_chars:
        yield encode(value)
    elif isinstance(value, bytes):
        yield from pieces(JSONEncoder().default(value), encode, piece_chars)  # type: ignore[no-untyped-call]
    elif isinstance(value, str):
        yield '"'
        yield from (encode(value[at : at + piece_chars])[1:-1] for at in range(0, len(value), piece_chars))
        yield '"'
    else:
        parts = Parts(value, piece_chars, within)
        yield "{" if parts.is_mapping else "["
        for number, (some, is_large) in enumerate(parts):
            yield ", " if number else ""
            if is_large:
                [(key, member)] = some.items() if parts.is_mapping else enumerate(some)
                yield encode({key: 0})[1:-2] if parts.is_mapping else ""
                yield from pieces(member, encode, piece_chars, parts.within)
            else:
                yield encode(some)[1:-1]
        yield "}" if parts.is_mapping else "]"
