"""Tells whether a value is too large to be encoded in one step, and divides it into parts that are not.

Sizes are about the characters of its JSON. ``_values.c`` counts everything. In Python that would take as long as to
write the JSON, so without a C compiler there are only samples, which miss one large member among many small ones.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from itertools import islice
from types import ModuleType
from typing import Any

compiled: ModuleType | None
try:
    from greenworker.protocol import _values as compiled
except ImportError:
    compiled = None

LARGE_CHARS = 2 * 2**20  # anything smaller is done in one call
PIECE_CHARS = 2**18
VALUE_CHARS = 10  # what a value counts for beside the characters of strings
KEYS_SAMPLE, LIST_SAMPLE = 32, 4  # members that stand for all; those of a list are usually alike
LOOKED_INTO = 100  # containers
_MAPPINGS = frozenset({dict, OrderedDict, defaultdict})
_CONTAINERS = _MAPPINGS | {list, tuple}


def sampled_size(value: Any, most: int) -> int:
    """As ``size_of``, by samples."""
    if type(value) not in _CONTAINERS:
        return len(value) if type(value) in (str, bytes) else 0
    chars = 0
    found = [(value, 1)]  # each container with the number of those that it stands for
    for container, times in islice(found, LOOKED_INTO):
        members, count = container, len(container)
        chars += times * count * VALUE_CHARS
        if chars > most:
            break
        if type(container) in _MAPPINGS:  # a copy, since a native thread may change it
            members = [*container.values()] if count <= KEYS_SAMPLE else [*islice(container.values(), KEYS_SAMPLE)]
        elif count > LIST_SAMPLE:
            members = container[:: -(count // LIST_SAMPLE)]
        each = times * count // (len(members) or 1)
        for member in members:
            kind = type(member)
            if kind is str or kind is bytes:
                chars += each * len(member)
            elif kind in _CONTAINERS and member:
                found.append((member, each))
    return chars


#: ``size_of(value, most)``: its size; if that is more than ``most``, any number that is.
size_of: Callable[[Any, int], int] = sampled_size if compiled is None else compiled.size_of


class Parts:
    """The members of a mapping, list or tuple, as they are now: others may change it between two parts.

    It gives them in dicts or lists, in order, each with whether it is larger than ``most``; then it has one member.
    ``within``: the ids of the containers around it. Raises ValueError if it is one of them.
    """

    def __init__(self, container: Any, most: int, within: tuple[int, ...]) -> None:
        if id(container) in within:
            raise ValueError("Circular reference detected")
        self.within = (*within, id(container))  # for its members
        self.is_mapping = isinstance(container, dict)
        self._most = most
        if self.is_mapping:
            copy = container.copy() if type(container) in _MAPPINGS else dict(container.items())
            self._keys, self._values = list(copy), list(copy.values())
        else:
            self._keys, self._values = [], list(container)

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[tuple[Any, bool]]:
        at, count = 0, LIST_SAMPLE
        while at < len(self._values):
            some: Any = self._values[at : at + count]
            if self.is_mapping:
                some = dict(zip(self._keys[at : at + count], some, strict=True))
            size = size_of(some, self._most)
            if size > self._most and len(some) > 1:
                count = len(some) // 2
                continue
            at += len(some)
            count = max(1, min(2 * count, count * self._most * 7 // (8 * size)))  # the next ones may be a little larger
            yield some, size > self._most
