"""Chooses which cases of a parametrized test run in the quick tier."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest


def quick_only(cases: Iterable[Any], *quick: Any) -> list[Any]:
    """Return ``cases`` as parameters, with all but those in ``quick`` marked ``full``. A tuple is several arguments."""
    cases = list(cases)
    assert quick
    assert all(case in cases for case in quick), f"expected some of {cases}, got {quick}"
    return [
        case if case in quick else pytest.param(*(case if isinstance(case, tuple) else [case]), marks=pytest.mark.full)
        for case in cases
    ]
