"""What all nodes were told counts for those that were away, unless they were told something since."""

from __future__ import annotations

import pytest

from greenworker.consumer.control_state import MOST_ORDERS, Orders
from greenworker.errors import GreenworkerError
from greenworker.execution.state_table import StateTable
from greenworker.protocol.control_state import Order, last_orders, ordered_by

EARLY, LATE = "2026-01-01T00:00:00.000+00:00", "2100-01-01T00:00:00.000+00:00"


def test_an_order_is_obeyed_once_and_not_if_this_node_was_told_something_since() -> None:
    obeyed: list[Order] = []
    told = StateTable("told")
    orders = Orders(told, obeyed.append)
    pause = Order("pause", {"queue": "a"}, EARLY)
    orders.follow([pause])
    orders.follow([pause])
    assert obeyed == [pause]
    told.put({pause.subject: "2026-01-02"})
    orders.follow([Order("resume", {"queue": "a"}, "2026-01-01T12")])
    assert obeyed == [pause]
    resume = Order("resume", {"queue": "a"}, LATE)
    orders.follow([resume])
    assert obeyed == [pause, resume]


def test_what_does_not_concern_a_node_is_kept_for_others_up_to_a_bound() -> None:
    def refuse(order: Order) -> None:
        raise GreenworkerError("there is no such task here")

    orders = Orders(StateTable("told"), refuse)
    orders.follow(Order("rate_limit", {"task_name": f"t{n}", "rate_limit": "1/s"}, EARLY) for n in range(1_100))
    assert len(orders.known) == MOST_ORDERS
    assert orders.known[-1].subject == "rate of t1099"


def test_of_several_orders_about_one_subject_the_last_counts_whatever_it_is_called() -> None:
    orders = [
        Order("pause", {"queue": "a b"}, "2026-01-02"),
        Order("resume", {"queue": "a b"}, "2026-01-01"),
        Order("rate_limit", {"task_name": "a b", "rate_limit": 3}, "2026-01-01"),
        Order("pause", {"queue": "\u00fc"}, "2026-01-03"),
    ]
    assert last_orders(map(str, orders)) == [orders[0], orders[2], orders[3]]


@pytest.mark.parametrize(
    "text", ["", "x", "2026 []", "2026 [1, 2]", '2026 ["pause", {}]', '2026 ["shutdown", {}]', "a {}"]
)
def test_a_text_that_is_no_order_is_told(text: str) -> None:
    with pytest.raises(ValueError, match=r"expected|Expecting"):
        last_orders([text])


def test_other_commands_are_no_orders() -> None:
    assert ordered_by("ping", {}) is None
    assert ordered_by("pause", {"queue": 1}) is None
