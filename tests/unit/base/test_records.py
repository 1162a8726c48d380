"""What ``record`` makes of a class: the same as a frozen dataclass with slots, but that fields can be assigned."""

from __future__ import annotations

import copy
import pickle
from dataclasses import dataclass, field, replace

import pytest

from greenworker.base.records import record


@record
class Point:
    """A record as most are."""

    x: float
    y: float = 0.0
    secret: str = field(default="", repr=False)
    note: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class Frozen:
    """The same fields, to compare."""

    x: float
    y: float = 0.0
    secret: str = field(default="", repr=False)
    note: str = field(default="", compare=False)


@record
class Alone:
    """One field, whose value may compare in a way of its own."""

    value: object


@record
class Nothing:
    """No field at all."""


@record
class Caseless:  # noqa: PLW1641 - record adds __hash__
    """Compares in its own way."""

    text: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Caseless) and self.text.lower() == other.text.lower()


@pytest.mark.parametrize("first", [(1,), (1, 2), (1, 2, "a"), (1, 2, "a", "b")])
@pytest.mark.parametrize("second", [(1,), (1, 2), (1, 2, "a"), (1, 2, "a", "c")])
def test_compares_hashes_and_prints_as_a_frozen_dataclass(
    first: tuple[object, ...], second: tuple[object, ...]
) -> None:
    records, frozen = (Point(*first), Point(*second)), (Frozen(*first), Frozen(*second))
    assert (records[0] == records[1]) is (frozen[0] == frozen[1])
    assert list(map(hash, records)) == list(map(hash, frozen))
    assert repr(records[0]) == repr(frozen[0]).replace("Frozen", "Point")


def test_equals_only_its_own_kind() -> None:
    assert Nothing() == Nothing()
    assert Alone(1) != 1
    assert Alone(None) != Nothing()


def test_an_odd_value_alone_in_a_record_compares_as_among_others() -> None:
    odd = float("nan")
    assert Alone(odd) == Alone(odd)  # as tuples do: the same object


def test_own_methods_are_kept() -> None:
    assert Caseless("A") == Caseless("a")
    assert hash(Caseless("A")) != hash(Caseless("a"))


def test_copies() -> None:
    point = Point(1, secret="s", note="n")
    for copied in (copy.copy(point), copy.deepcopy(point), pickle.loads(pickle.dumps(point)), replace(point)):
        assert copied == point
        assert copied.note == "n"


def test_has_no_other_fields() -> None:
    with pytest.raises(AttributeError):
        Point(1).z = 2
