"""Which stored states count as progress, and which of them get a bar."""

from __future__ import annotations

import math
from typing import Any

import pytest

from greenworker.broker.results.progress import progress_of
from greenworker.protocol.results import ResultMeta


@pytest.mark.parametrize(
    ("meta", "text", "fraction"),
    [
        ({"current": 500, "total": 2_000}, "500 of 2,000", 0.25),
        ({"current": 5, "total": 4, "file": "a"}, "5 of 4 {'file': 'a'}", 1.0),
        ({"current": 0, "total": 0}, "{'current': 0, 'total': 0}", None),
        ("reading", "'reading'", None),
        (None, "", None),
    ],
)
def test_meta_is_described(meta: Any, text: str, fraction: float | None) -> None:
    assert progress_of(ResultMeta("1", "COPYING", meta)) == {"state": "COPYING", "text": text, "fraction": fraction}


def test_invalid_counts_give_a_short_text_and_no_bar() -> None:
    for current in math.nan, math.inf, -1, 10**400, True, None, "1" * 10_000:
        progress = progress_of(ResultMeta("1", "PROGRESS", {"current": current, "total": 4}))
        assert progress is not None and progress["fraction"] is None
        assert len(progress["text"]) < 300


def test_states_that_workers_store_are_no_progress() -> None:
    assert progress_of(ResultMeta("1", "STARTED", {"pid": 1, "hostname": "a"})) is None
    assert progress_of(ResultMeta("1", "RETRY", OSError())) is None
    assert progress_of(ResultMeta("1", "SUCCESS", {"current": 1, "total": 1})) is None
    assert progress_of(ResultMeta("1", "STARTED", {"current": 1, "total": 2})) is not None
