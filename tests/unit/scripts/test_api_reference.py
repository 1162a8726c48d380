from __future__ import annotations

import pytest

import greenworker
from greenworker import signals
from scripts.lib import api_reference


def test_every_exported_name_is_documented():
    page = api_reference.page_text()
    names = {*greenworker.__all__, *signals.__all__} - {"__version__", "signature"}  # an alias of Signature
    assert {name for name in names if f"### {name}\n" not in page and f"| `{name}` |" not in page} == set()


def test_a_name_without_a_docstring_is_refused(monkeypatch):
    monkeypatch.setattr(greenworker.Task.delay, "__doc__", "")
    with pytest.raises(ValueError, match=r"greenworker\.Task\.delay: expected a docstring"):
        api_reference.page_text()
