"""Chooses which cases of a parametrized test run in the quick tier."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

JOBS = ("packages", "fuzz", "scale")  # the marks of tests that are in no tier


def quick_only(cases: Iterable[Any], *quick: Any) -> list[Any]:
    """Return ``cases`` as parameters, with all but those in ``quick`` marked ``full``. A tuple is several arguments."""
    cases = list(cases)
    assert quick
    assert all(case in cases for case in quick), f"expected some of {cases}, got {quick}"
    return [
        case if case in quick else pytest.param(*(case if isinstance(case, tuple) else [case]), marks=pytest.mark.full)
        for case in cases
    ]


def apply_quick_cases(cases: list[pytest.Function]) -> None:
    """Mark those cases of one test ``full`` that its ``quick_cases`` mark does not name.

    The mark reaches what ``quick_only`` cannot: the parameters of fixtures, and combinations of parameters. A name is
    a part of a case's id, between dashes. The mark of a whole file leaves alone the tests that have no such case.
    """
    mark = cases[0].get_closest_marker("quick_cases")
    if mark is None:
        return
    quick = [case for case in cases if not case.get_closest_marker("full")]
    others = [case for case in quick if not _is_named(case, mark.args)]
    if len(others) < len(quick):
        for case in others:
            case.add_marker(pytest.mark.full)
            case.add_marker(pytest.mark.variant)
    elif mark in cases[0].own_markers:
        names = [case.name for case in quick]
        raise ValueError(f"expected quick_cases of {cases[0].originalname} to name one of {names}, got {mark.args}")


def _is_named(case: pytest.Function, names: Iterable[str]) -> bool:
    return hasattr(case, "callspec") and any(f"-{name}-" in f"-{case.callspec.id}-" for name in names)
