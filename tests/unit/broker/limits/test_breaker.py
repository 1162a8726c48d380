"""The circuit breaker's transitions, and the Retry-After header."""

from __future__ import annotations

from types import SimpleNamespace
from urllib.error import HTTPError

import pytest

from greenworker.base.units import DAY, HOUR
from greenworker.broker.limits.breaker import CLOSED, REPLAYING, Breaker, BreakerRule
from greenworker.broker.limits.verdict import Verdict, judge

RULE = BreakerRule(4, 60.0)
PATIENT = BreakerRule(4, 60.0, give_up_after=5 * DAY)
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
    assert fail(CLOSED, 1, 2, 3).after_success(CLOSED, MANY, 4).allowed(RULE, 5) is None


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
        state = state.after_success(state, MANY, 9).after_success(state, MANY, 9)
    assert (limits, state) == ([1, 2, 4, 8, 16], CLOSED)


def test_runs_started_before_opening_are_ignored() -> None:
    state = fail(CLOSED, 1, 2, 3, 4)
    assert state.after_success(CLOSED, MANY, 5) == state.after_failure(RULE, CLOSED, 5, None) == state


def test_retry_after_opens_breaker_immediately_whatever_max_pause_is() -> None:
    assert [CLOSED.after_failure(RULE, CLOSED, 100, seconds).until for seconds in (7, 900)] == [107, 1_000]


def test_state_outlasts_the_longest_retry_after() -> None:
    assert CLOSED.after_failure(RULE, CLOSED, 100, HOUR).ttl(RULE) >= 2 * HOUR


def test_late_response_can_only_lengthen_the_pause() -> None:
    opened = CLOSED.after_failure(RULE, CLOSED, 100, 20)
    assert opened.after_failure(RULE, CLOSED, 105, 3) == opened
    assert opened.after_failure(RULE, CLOSED, 105, 60).until == 165


def test_success_of_a_probe_does_not_end_the_pause_of_a_late_response() -> None:
    opened = CLOSED.after_failure(RULE, CLOSED, 100, 1)
    lengthened = opened.after_start(opened, 101).after_failure(RULE, CLOSED, 102, 60)
    assert lengthened.after_success(opened, 1, 103).allowed(RULE, 161) == 0


def test_longest_retry_after_of_a_large_group_counts_up_to_an_hour() -> None:
    def asking(*waits):
        return ExceptionGroup("calls", [HTTPError("", 429, "", {"Retry-After": wait}, None) for wait in waits])

    assert judge(RULE, asking(*["1"] * 50, "30", "2"), 0.0).retry_after == 30
    assert judge(RULE, asking("86400"), 0.0).retry_after == HOUR


def fail_for_days(state, *days):
    for day in days:
        state = Breaker.of(state.after_failure(PATIENT, state, day * DAY, None).text)
    return state


def test_breaker_gives_up_at_the_first_failure_after_that_long():
    state = fail_for_days(CLOSED, 1, 1, 1, 1, 5.9)
    assert state.allowed(PATIENT, 20 * DAY) == 1, "time alone proves nothing"
    assert state.ttl(PATIENT) > 30 * DAY
    state = fail_for_days(state, 6)
    assert (state.has_given_up, state.failing_since) == (True, DAY)
    assert state.allowed(PATIENT, 1_000 * DAY) == 0
    assert state.ttl(PATIENT) > 1_000 * DAY


def test_key_with_few_tasks_gives_up_after_as_many_failures_as_would_open_it():
    state = fail_for_days(CLOSED, 1, 7, 8)
    assert not state.opened_at
    assert state.ttl(PATIENT) > 5 * DAY
    assert fail_for_days(state, 9).has_given_up


@pytest.mark.parametrize("days", [(1, 2, 3), (1, 1, 1, 1)], ids=["closed", "open"])
def test_a_success_restarts_the_time(days):
    state = fail_for_days(CLOSED, *days)
    state = fail_for_days(state.after_success(state, MANY, 4 * DAY), 5, 6, 7, 8, 9.9)
    assert not state.has_given_up
    assert fail_for_days(state, 10).has_given_up


def test_no_run_under_way_revives_a_breaker_that_has_given_up():
    probing = fail_for_days(CLOSED, 1, 1, 1, 1)
    state = fail_for_days(probing, 6)
    assert state.after_success(probing, 1, 7 * DAY) == state
    assert state.after_failure(PATIENT, probing, 7 * DAY, 5) == state
    assert state.after_start(probing, 7 * DAY) == state


def test_without_give_up_after_it_probes_for_ever():
    state = fail(CLOSED, 1, 2, 3, 4, 400 * DAY)
    assert state.allowed(RULE, 401 * DAY) == 1


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("12", 12), ("Thu, 01 Jan 1970 00:02:00 GMT", 20), ("0", None), ("-1", None), ("soon", None), (None, None)],
)
def test_retry_after_header_is_read_from_exception_cause(text: str | None, seconds: float | None) -> None:
    cause, error = OSError(), KeyError()
    cause.response = SimpleNamespace(headers={"Retry-After": text})
    error.__cause__ = cause
    assert judge(RULE, error, 100.0).retry_after == seconds


@pytest.mark.parametrize(
    "attributes",
    [{"headers": {"retry-after": "7"}}, {"response": {"ResponseMetadata": {"HTTPHeaders": {"retry-after": "7"}}}}],
    ids=["stripe and aiohttp", "botocore"],
)
def test_retry_after_is_read_from_the_errors_of_other_libraries(attributes: dict[str, object]) -> None:
    error = OSError("busy")
    vars(error).update(attributes)
    assert judge(RULE, error, 100.0) == Verdict("OSError: busy", 7)


def test_pause_on_looks_into_groups_and_survives_a_cycle() -> None:
    member = OSError("down")
    group = ExceptionGroup("several", [KeyError(), member])
    member.__cause__ = group
    assert judge(BreakerRule(1, 60.0, (OSError,)), group, 0.0) == Verdict("OSError: down")
    assert judge(BreakerRule(1, 60.0, (ValueError,)), group, 0.0) == Verdict()


def test_limit_grows_with_time_once_the_probe_has_started() -> None:
    opened = CLOSED.after_failure(RULE, CLOSED, 100, 1, runtime=20)
    assert opened.after_start(CLOSED, 101).allowed(RULE, 200) == 1
    probed = opened.after_start(opened, 200)
    assert [probed.allowed(RULE, now) for now in range(200, 206)] == [1, 2, 4, 8, 16, None]
    assert probed.after_success(opened, MANY, 220) == CLOSED
    failed = probed.after_failure(RULE, opened, 220, None)
    assert [failed.allowed(RULE, now) for now in (221, 900)] == [0, 1]


def test_limit_does_not_grow_before_a_probe_could_time_out() -> None:
    opened = fail(CLOSED, 1, 2, 3).after_failure(RULE, CLOSED, 30, None, runtime=30)
    probed = opened.after_start(opened, 35)
    assert [probed.allowed(RULE, now) for now in (70, 95)] == [1, 2]


def test_a_replay_is_stored_until_the_next_outcome():
    rule = BreakerRule(5, 60.0)
    assert Breaker.of(REPLAYING.text).is_replaying
    assert REPLAYING.allowed(rule, 1.0) is None
    assert REPLAYING.after_success(REPLAYING, 1, 1.0) == CLOSED
    assert REPLAYING.after_failure(rule, REPLAYING, 1.0, None) == CLOSED.after_failure(rule, CLOSED, 1.0, None)
