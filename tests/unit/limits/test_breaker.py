"""The circuit breaker's transitions, and the Retry-After header."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from greenworker.limits.breaker import CLOSED, Breaker, BreakerRule, retry_after

RULE = BreakerRule(4, 60.0)
MANY = 1_000


def fail(state: Breaker, *times: float) -> Breaker:
    for now in times:
        state = Breaker.of(state.after_failure(RULE, state, now, None).text)
    return state


def test_only_failures_within_window_open_breaker() -> None:
    assert not fail(CLOSED, 1, 2, 3, 61.5).opened_at
    assert fail(CLOSED, 1, 2, 3, 60.5).allowed(RULE, 61) == 0


def test_failure_streak_admits_only_runs_needed_to_open() -> None:
    assert [fail(CLOSED, *range(1, count)).allowed(RULE, 5) for count in (2, 3, 4)] == [None, 2, 1]
    assert fail(CLOSED, 1, 2, 3).after_success(CLOSED, MANY).allowed(RULE, 5) is None


def test_failed_probes_double_the_pause_up_to_the_bound() -> None:
    state, pauses = fail(CLOSED, 1, 2, 3, 4), []
    for _ in range(6):
        pauses.append(state.until - state.opened_at)
        assert state.allowed(RULE, state.until) == 1
        state = fail(state, state.until)
    assert pauses == [5, 10, 20, 40, 45, 45]


def test_each_round_of_successes_doubles_limit_until_closed() -> None:
    state, limits = fail(CLOSED, 1, 2, 3, 4), []
    while state.opened_at:
        limits.append(state.limit)
        state = state.after_success(state, MANY).after_success(state, MANY)
    assert (limits, state) == ([1, 2, 4, 8, 16], CLOSED)


def test_runs_started_before_opening_are_ignored() -> None:
    state = fail(CLOSED, 1, 2, 3, 4)
    assert state.after_success(CLOSED, MANY) == state.after_failure(RULE, CLOSED, 5, None) == state


def test_retry_after_opens_breaker_immediately_with_capped_pause() -> None:
    assert [CLOSED.after_failure(RULE, CLOSED, 100, seconds).until for seconds in (7, 900)] == [107, 145]


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("12", 12), ("Thu, 01 Jan 1970 00:02:00 GMT", 20), ("0", None), ("-1", None), ("soon", None), (None, None)],
)
def test_retry_after_header_is_read_from_exception_cause(text: str | None, seconds: float | None) -> None:
    cause, error = OSError(), KeyError()
    cause.response = SimpleNamespace(headers={"Retry-After": text})
    error.__cause__ = cause
    assert retry_after(error, 100.0) == seconds
