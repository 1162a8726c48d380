"""Persisted control commands apply to nodes that were offline, unless a newer command supersedes them."""

from __future__ import annotations

import pytest

from greenworker.consumer.control_state import MAX_COMMANDS, ControlState
from greenworker.errors import GreenworkerError
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import PersistedCommand, latest_commands, to_persisted

EARLY, LATE = "2026-01-01T00:00:00.000+00:00", "2100-01-01T00:00:00.000+00:00"


def test_command_is_applied_once_unless_superseded() -> None:
    obeyed: list[PersistedCommand] = []
    told = StateTable("told")
    orders = ControlState(told, obeyed.append)
    pause = PersistedCommand("pause", {"queue": "a"}, EARLY)
    orders.apply([pause])
    orders.apply([pause])
    assert obeyed == [pause]
    told.put({pause.subject: "2026-01-02"})
    orders.apply([PersistedCommand("resume", {"queue": "a"}, "2026-01-01T12")])
    assert obeyed == [pause]
    resume = PersistedCommand("resume", {"queue": "a"}, LATE)
    orders.apply([resume])
    assert obeyed == [pause, resume]


def test_inapplicable_commands_are_kept_for_other_nodes_up_to_limit() -> None:
    def refuse(order: PersistedCommand) -> None:
        raise GreenworkerError("there is no such task here")

    orders = ControlState(StateTable("told"), refuse)
    orders.apply(
        PersistedCommand("rate_limit", {"task_name": f"t{n}", "rate_limit": "1/s"}, EARLY) for n in range(1_100)
    )
    assert len(orders.known) == MAX_COMMANDS
    assert orders.known[-1].subject == "rate of t1099"


def test_latest_command_per_subject_wins() -> None:
    orders = [
        PersistedCommand("pause", {"queue": "a b"}, "2026-01-02"),
        PersistedCommand("resume", {"queue": "a b"}, "2026-01-01"),
        PersistedCommand("rate_limit", {"task_name": "a b", "rate_limit": 3}, "2026-01-01"),
        PersistedCommand("pause", {"queue": "\u00fc"}, "2026-01-03"),
    ]
    assert latest_commands(map(str, orders)) == [orders[0], orders[2], orders[3]]


@pytest.mark.parametrize(
    "text", ["", "x", "2026 []", "2026 [1, 2]", '2026 ["pause", {}]', '2026 ["shutdown", {}]', "a {}"]
)
def test_malformed_persisted_command_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError, match=r"expected|Expecting"):
        latest_commands([text])


def test_other_or_invalid_commands_are_not_persisted() -> None:
    assert to_persisted("ping", {}) is None
    assert to_persisted("pause", {"queue": 1}) is None
