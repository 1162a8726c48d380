"""LoopWaiter under gevent, eventlet, plain threads and kombu's Hub: what ends a wait, and what it says."""

from __future__ import annotations

import pytest

from tests.support.greenproc import POOLS, run_patched
from tests.support.programs import load_program

pytestmark = pytest.mark.parametrize("pool", [*POOLS, "hub"])


def waiter_scene(pool: str, scene: str) -> None:
    assert run_patched("threads" if pool == "hub" else pool, scene + "\nprint('passed')", pool).endswith("passed\n")


def test_a_readable_socket_ends_the_wait_and_a_timeout_says_false(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/readable_or_timeout"))


def test_a_ring_ends_the_wait_whoever_rings_and_whenever(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/wakeup"))


def test_waits_that_were_ended_early_do_not_shorten_the_next_one(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/early_wakeups"))


def test_a_loop_that_is_rung_all_the_time_still_learns_of_its_socket_and_lets_others_run(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/constant_wakeups"))


def test_giving_way_lets_others_run_and_takes_their_rings(pool: str) -> None:
    if pool in {"threads", "hub"}:
        pytest.skip("threads take turns by themselves")
    waiter_scene(pool, load_program("green_waiter/yielding"))


def test_no_ring_is_lost_between_native_threads_and_the_loop(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/native_wakeups"))


def test_another_socket_with_the_same_number_is_heard_after_one_timeout_at_most(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/reused_descriptor"))


def test_close_is_harmless_twice_and_rings_after_it_too(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/close"))


def test_an_exception_thrown_into_the_wait_leaves_the_waiter_usable(pool: str) -> None:
    if pool in {"threads", "hub"}:
        pytest.skip("nothing can be thrown into a thread")
    waiter_scene(pool, load_program("green_waiter/interrupted_wait"))


def test_each_wait_has_its_whole_time_whatever_ended_the_ones_before(pool: str) -> None:
    waiter_scene(pool, load_program("green_waiter/full_timeout"))


def test_the_hub_serves_others_while_the_loop_waits_and_when_it_never_does(pool: str) -> None:
    if pool != "hub":
        pytest.skip("there is no hub")
    waiter_scene(pool, load_program("green_waiter/hub_fairness"))


def test_timers_have_their_turn_while_each_turn_of_the_loop_is_long(pool: str) -> None:
    """gevent looks at its timers only after a hundred rounds of callbacks."""
    waiter_scene(pool, load_program("green_waiter/timer_fairness"))
