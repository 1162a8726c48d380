"""The decisions on a burst of calls, and the syntax of ``debounce``."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker import App
from greenworker.broker.limits.debounce import RUN, Burst, DebouncedCall, DebounceDecision, parse_debounce


def reindex(product: int) -> None:
    pass


def ask(burst: Burst, task_id: str, now: float, *, is_new: bool = False) -> DebounceDecision:
    rule = parse_debounce("task", "5s", "8s", reindex)
    assert rule is not None
    return burst.decide([DebouncedCall(task_id, "", is_new, rule)], now)[0]


def test_each_call_restarts_quiet_time_until_max_wait() -> None:
    burst = Burst()
    assert [ask(burst, str(now), now, is_new=True).delay for now in (0, 2, 6, 8, 9)] == [5, 5, 2, 0, 5]


def test_redeliveries_supersede_nothing() -> None:
    burst = Burst()
    ask(burst, "released", 0, is_new=True)
    assert ask(burst, "released", 5) == RUN
    ask(burst, "latest", 6, is_new=True)
    assert ask(burst, "unknown", 7) == RUN
    assert ask(burst, "released", 7, is_new=True) == RUN
    assert ask(burst, "latest", 7).delay == 4


@given(st.lists(st.tuples(st.sampled_from(["send", "send", "ask", "redeliver", "lose"]), st.integers(0, 9))))
def test_run_follows_last_call_despite_wrong_clocks_and_lost_data(steps: list[tuple[str, int]]) -> None:
    burst = Burst()
    waiting: list[str] = []
    is_stale = False
    for number, (step, choice) in enumerate(steps):
        task_id = str(number)
        if step == "lose":
            burst = Burst()
            continue
        if step == "ask" and waiting:
            task_id = waiting.pop(choice % len(waiting))
        else:
            is_stale = True
        decision = ask(burst, task_id, choice, is_new=step == "send")
        if decision.delay:
            waiting.append(task_id)
        elif decision == RUN:
            is_stale = False
    assert not is_stale or RUN in [ask(burst, task_id, 100) for task_id in waiting]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"debounce": "soon"}, "debounce: expected a time"),
        ({"debounce": True}, "debounce: expected a time"),
        ({"debounce": "2d"}, "up to a day"),
        ({"debounce": "5s per cookie product"}, "debounce: expected"),
        ({"debounce": "5s per argument prodcut"}, "did you mean 'product'"),
        ({"debounce": 5, "debounce_max_wait": -1}, "debounce_max_wait: expected a duration"),
        ({"debounce": 5, "unique": "by args for 1h"}, "remove unique"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        App("shop", set_as_current=False).task(**options)(reindex)
