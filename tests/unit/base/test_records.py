"""``record`` classes behave like frozen dataclasses with slots, except that fields can be assigned."""

from __future__ import annotations

import copy
import pickle
from dataclasses import dataclass, field, replace

import pytest

from greenworker.base.records import record


@record
class Point:
    """A typical record."""

    x: float
    y: float = 0.0
    secret: str = field(default="", repr=False)
    note: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class Frozen:
    """A dataclass with the same fields, for comparison."""

    x: float
    y: float = 0.0
    secret: str = field(default="", repr=False)
    note: str = field(default="", compare=False)


@record
class Alone:
    """A record with a single field."""

    value: object


@record
class Nothing:
    """A record without fields."""


@record
class Caseless:  # noqa: PLW1641 - record adds __hash__
    """A record with a custom ``__eq__``."""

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


def test_equality_requires_same_class() -> None:
    assert Nothing() == Nothing()
    assert Alone(1) != 1
    assert Alone(None) != Nothing()


def test_single_field_record_compares_nan_by_identity() -> None:
    odd = float("nan")
    assert Alone(odd) == Alone(odd)  # like tuples, which check identity first


def test_custom_eq_is_kept() -> None:
    assert Caseless("A") == Caseless("a")
    assert hash(Caseless("A")) != hash(Caseless("a"))


def test_copy_pickle_and_replace_preserve_fields() -> None:
    point = Point(1, secret="s", note="n")
    for copied in (copy.copy(point), copy.deepcopy(point), pickle.loads(pickle.dumps(point)), replace(point)):
        assert copied == point
        assert copied.note == "n"


def test_assigning_undeclared_attribute_raises() -> None:
    with pytest.raises(AttributeError):
        Point(1).z = 2
