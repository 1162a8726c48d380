"""Merging the replies of several nodes into one mapping."""

from __future__ import annotations

import pytest

from greenworker.app.remote.broadcast import by_node


def test_duplicate_node_name_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert by_node([{"a@x": 1}, {"b@x": 2}]) == {"a@x": 1, "b@x": 2}
    assert caplog.text == ""
    assert by_node([{"a@x": 1}, {"b@x": 2}, {"a@x": 3}]) == {"a@x": 3, "b@x": 2}
    assert "Two nodes are named a@x" in caplog.text
