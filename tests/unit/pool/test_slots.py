"""Pools of slots under gevent, eventlet and threads: slots are never lost, and each job has a clean one."""

from __future__ import annotations

import pytest

from tests.support.greenproc import each_pool, green_pools, pool_scene
from tests.support.programs import load_program


@each_pool
def test_at_most_size_jobs_run_at_once_and_all_run_in_order_of_arrival(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/size_and_order"))


@each_pool
def test_no_exception_of_a_job_costs_a_slot(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/job_exceptions"))


@pytest.mark.parametrize("reuse", [True, False])
@each_pool
def test_each_job_has_a_context_of_its_own(pool: str, reuse: bool) -> None:
    pool_scene(
        pool,
        load_program("pool_slots/own_context"),
        str(reuse),
    )


@each_pool
def test_an_idle_slot_keeps_nothing_of_its_last_job(pool: str) -> None:
    """A thousand slots would keep a thousand messages."""
    pool_scene(pool, load_program("pool_slots/idle_slot"))


@each_pool
def test_grow_starts_those_that_wait_and_shrink_cuts_nobody(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/grow_and_shrink"))


@each_pool
def test_a_cancelled_run_is_never_called_and_one_that_began_cannot_be(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/cancel"))


@green_pools
def test_a_run_can_be_cancelled_between_hand_over_and_begin(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/cancel_after_handover"))


@each_pool
def test_close_refuses_new_jobs_and_stop_cancels_those_that_wait(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/close_and_stop"))


@each_pool
def test_those_that_wait_at_close_still_run(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/queued_at_close"))


def test_thread_locals_do_not_leak_between_jobs_on_gevent() -> None:
    pool_scene("gevent", load_program("pool_slots/thread_locals"))


@green_pools
def test_without_reuse_each_job_has_a_greenlet_of_its_own(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/no_reuse"))


@green_pools
def test_greenlets_that_ended_leave_nothing_behind(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/no_leaks"))


@green_pools
def test_a_line_of_short_jobs_leaves_the_loop_its_turns(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/short_jobs"))


@each_pool
def test_a_slot_that_is_given_up_is_replaced_and_ends_with_its_job(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/abandoned_slot"))
