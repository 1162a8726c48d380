"""LoopWaiter under gevent, eventlet, plain threads and kombu's Hub: what ends a wait, and its return value."""

from __future__ import annotations

import pytest

from tests.support.greenproc import POOLS, run_patched
from tests.support.programs import load_program

pytestmark = [pytest.mark.quick_cases("gevent"), pytest.mark.parametrize("pool", [*POOLS, "hub"])]
rare_case = pytest.mark.quick_cases("gevent")


def waiter_scene(pool: str, scene: str) -> None:
    assert run_patched("threads" if pool == "hub" else pool, scene + "\nprint('passed')", pool).endswith("passed\n")


def test_wait_returns_true_when_readable_and_false_on_timeout(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/readable_or_timeout"))


def test_wakeup_ends_wait_from_any_thread_at_any_time(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/wakeup"))


@rare_case
def test_early_wakeups_do_not_shorten_next_wait(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/early_wakeups"))


@rare_case
def test_wait_for_reply_leaves_wakeups_for_the_next_wait(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/reply"))


@rare_case
def test_constant_wakeups_starve_neither_socket_nor_other_threads(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/constant_wakeups"))


def test_yielding_runs_other_green_threads_and_consumes_wakeups(pool: str) -> None:
    if pool in {"threads", "hub"}:
        pytest.skip("threads take turns by themselves")
    waiter_scene(pool, load_program("green_waiter/yielding"))


def test_wakeups_from_native_threads_are_not_lost(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/native_wakeups"))


@rare_case
def test_reused_descriptor_is_noticed_within_one_timeout(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/reused_descriptor"))


def test_close_is_idempotent_and_later_wakeups_are_harmless(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/close"))


@rare_case
def test_an_exception_thrown_into_the_wait_leaves_the_waiter_usable(pool: str) -> None:
    if pool in {"threads", "hub"}:
        pytest.skip("nothing can be thrown into a thread")
    waiter_scene(pool, load_program("green_waiter/interrupted_wait"))


@rare_case
def test_each_wait_gets_its_full_timeout(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/full_timeout"))


def test_hub_serves_other_callbacks_whether_loop_waits_or_not(pool: str) -> None:
    if pool != "hub":
        pytest.skip("there is no hub")
    waiter_scene(pool, load_program("green_waiter/hub_fairness"))


@rare_case
def test_timers_fire_despite_long_loop_iterations(pool: str) -> None:
    """gevent checks its timers only after a hundred rounds of callbacks."""
    waiter_scene(pool, load_program("green_waiter/timer_fairness"))
