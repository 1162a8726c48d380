"""JSON is read the same with and without the extra ``fast``."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from greenworker.protocol import serialization
from greenworker.protocol.serialization import fast_decoder

PLAIN = json.JSONDecoder().decode
FAST = fast_decoder(PLAIN)

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters()),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
)


def read(decode: Any, text: str) -> str:
    """Return what ``decode`` makes of ``text``, as a repr, because NaN is not equal to itself."""
    try:
        return repr(decode(text))
    except ValueError as exc:
        return f"{type(exc).__name__}: {exc}"


def test_fast_extra_is_installed() -> None:
    assert FAST is not PLAIN


def test_standard_library_is_used_without_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serialization, "msgspec", None)
    assert fast_decoder(PLAIN) is PLAIN


@given(VALUES, st.booleans())
def test_decoders_agree_on_valid_json(value: Any, ascii_only: bool) -> None:
    text = json.dumps(value, ensure_ascii=ascii_only)
    assert read(FAST, text) == read(PLAIN, text)


@given(st.text(alphabet='[]{}",:0123456789.eE+-\\unbtf ralse\n\ud800é', max_size=12))
@example("1e400")
@example('{"a": 1, "a": 2}')
@example('"\\ud800"')
@example("-0")
@example("[" * 5_000)
def test_decoders_agree_on_json_like_text(text: str) -> None:
    try:
        expected = read(PLAIN, text)
    except RecursionError:
        with pytest.raises(RecursionError):
            FAST(text)
    else:
        assert read(FAST, text) == expected
