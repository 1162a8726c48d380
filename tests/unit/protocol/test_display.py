"""bounded_repr matches repr for small values and truncates large ones."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import pytest

from greenworker.protocol.display import bounded_repr, bounded_text, preview


class Rude:
    def __repr__(self) -> str:
        raise RuntimeError("no")


@pytest.mark.parametrize(
    "value",
    [
        None,
        True,
        -3,
        2.5,
        "it's",
        "line\nbreak",
        "é",
        b"\xff",
        (),
        (1,),
        (1, "a"),
        [],
        [1, [2]],
        {},
        {"a": {"b": [1]}},
        {1},
        set(),
        frozenset({1}),
        frozenset(),
        {(1, 2): 3},
    ],
    ids=repr,
)
def test_small_values_match_repr(value: Any) -> None:
    assert bounded_repr(value) == repr(value)


def test_deep_nesting_is_elided() -> None:
    assert bounded_repr([[[[1]]]]) == "[[[[...]]]]"
    assert bounded_repr({"a": {"b": {"c": {"d": 1}}}}) == "{'a': {'b': {'c': {...}}}}"
    endless: list[Any] = []
    endless.append(endless)
    assert bounded_repr(endless) == "[[[[...]]]]"


@pytest.mark.parametrize(
    "value",
    [
        "x" * 10_000_000,
        b"x" * 10_000_000,
        list(range(1_000_000)),
        {n: n for n in range(100_000)},
        [["x" * 1000] * 1000] * 1000,
        (("x" * 5000, [1, 2]), {"k": "y" * 5000}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_long_values_are_truncated_with_balanced_brackets(value: Any) -> None:
    text = bounded_repr(value, 100)
    assert len(text) <= 120
    assert "..." in text
    for opening, closing in ("()", "[]", "{}"):
        assert text.count(opening) == text.count(closing)


def test_dict_subclass_broken_repr_and_huge_int_are_handled() -> None:
    assert bounded_repr(OrderedDict(a=1)) == "{'a': 1}"
    assert bounded_repr([Rude()]) == "[<Rude, its repr raised RuntimeError>]"
    assert bounded_repr(10**5000) == "<int of 16610 bits>"


def test_a_flat_tuple_is_bounded_too() -> None:
    assert bounded_repr((7, "a", None)) == "(7, 'a', None)"
    assert bounded_repr((10**5000,)) == "(<int of 16610 bits>,)"
    assert bounded_repr(("a" * 20, 7), 10) == "('aaaaaaaa...)"


def test_preview_includes_type_name() -> None:
    assert preview("a") == "'a' (str)"
    assert preview(None) == "nothing"


def test_bounded_text_truncates_with_ellipsis() -> None:
    assert bounded_text("abc", 3) == "abc"
    assert bounded_text("abcd", 3) == "..."
    assert bounded_text("abcdefgh", 6) == "abc..."
