"""Revocations: matching, the size limit and persistence."""

from __future__ import annotations

from typing import Any

import pytest

from greenworker.execution.revocations import Revocations
from greenworker.execution.state_table import StateTable
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.stamps import stamps_in


def message(task_id: str = "a", **stamps: Any) -> TaskMessage:
    return TaskMessage(task_id, "tests.add", stamps=stamps, stamped_headers=list(stamps))


def test_empty_revocations_cover_nothing() -> None:
    revocations = Revocations()
    assert not revocations.covers(message())


def test_revoke_by_id() -> None:
    revocations = Revocations()
    revocations.revoke(["a", "b"])
    assert (revocations.covers(message("a")), revocations.covers(message("c"))) == (True, False)


@pytest.mark.parametrize(
    ("headers", "covered"),
    [
        ({"tenant": "x"}, True),
        ({"tenant": ["y", "x"]}, True),
        ({"tenant": "y"}, False),
        ({"other": "x"}, False),
        ({"tenant": [["x"], {"x": 1}]}, False),
        ({}, False),
    ],
)
def test_revoke_by_stamp(headers: dict[str, Any], covered: bool) -> None:
    revocations = Revocations()
    revocations.revoke_stamped(stamps_in({"tenant": ["x", 42]}))
    assert revocations.covers(message(**headers)) is covered
    assert revocations.covers(message(tenant=42)), "a number is revoked by its text, as a command line gives it"


def test_stamped_header_without_value_is_not_covered() -> None:
    revocations = Revocations()
    revocations.revoke_stamped(["tenant=x"])
    assert not revocations.covers(TaskMessage("a", "tests.add", stamps={"x": 1}, stamped_headers=["tenant"]))


def test_oldest_revocations_are_evicted_beyond_limit() -> None:
    revocations = Revocations(StateTable("revoked", limit=3))
    revocations.revoke(["a", "b", "c"])
    revocations.revoke(["a"])
    revocations.revoke(["d"])
    assert revocations.listing() == ["c", "a", "d"]
    revocations.revoke(str(number) for number in range(10))
    assert revocations.listing() == ["7", "8", "9"]


def test_only_changes_are_persisted() -> None:
    written: list[Any] = []
    kept = StateTable("revoked", lambda *change: written.append(change), limit=2)
    revocations = Revocations(kept)
    revocations.merge(["a", "b"])
    revocations.merge(["b", "a"])
    revocations.revoke(["c"])
    assert written == [("revoked", {"a": True, "b": True}, []), ("revoked", {"c": True}, ["a"])]
