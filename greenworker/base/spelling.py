"""Suggestions for misspelt names."""

from __future__ import annotations

from collections.abc import Iterable


def close_matches(name: str, known: Iterable[str], count: int = 1, cutoff: float = 0.6) -> list[str]:
    """Return up to ``count`` of the ``known`` names that resemble ``name``, the best first."""
    import difflib  # lazy: it takes 150 KB, and most workers never see a typo

    return difflib.get_close_matches(name, list(known), count, cutoff)
