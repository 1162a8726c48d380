"""Slot pools under gevent, eventlet and threads: slots never leak, and each job starts with clean state."""

from __future__ import annotations

import pytest

from tests.support.greenproc import each_pool, green_pools, pool_scene
from tests.support.programs import load_program

pytestmark = pytest.mark.quick_cases("gevent")


@each_pool
def test_at_most_size_jobs_run_at_once_and_all_run_in_order_of_arrival(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/size_and_order"))


@each_pool
def test_job_exception_does_not_leak_slot(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/job_exceptions"))


@pytest.mark.quick_cases("gevent-True", "threads-False")
@pytest.mark.parametrize("reuse", [True, False])
@each_pool
def test_each_job_has_a_context_of_its_own(pool: str, reuse: bool) -> None:
    pool_scene(
        pool,
        load_program("pool_slots/own_context"),
        str(reuse),
    )


@each_pool
def test_idle_slot_holds_no_reference_to_last_job(pool: str) -> None:
    """Otherwise a thousand idle slots would retain a thousand messages."""
    pool_scene(pool, load_program("pool_slots/idle_slot"))


@each_pool
def test_grow_starts_waiting_jobs_and_shrink_interrupts_none(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/grow_and_shrink"))


@each_pool
def test_cancelled_run_never_starts_and_started_run_cannot_be_cancelled(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/cancel"))


@green_pools
def test_run_can_be_cancelled_between_handover_and_start(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/cancel_after_handover"))


@each_pool
def test_close_refuses_new_jobs_and_stop_cancels_waiting_ones(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/close_and_stop"))


@each_pool
def test_jobs_queued_before_close_still_run(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/queued_at_close"))


@green_pools
def test_thread_locals_do_not_leak_between_jobs(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/thread_locals"))


@green_pools
def test_without_reuse_each_job_has_a_greenlet_of_its_own(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/no_reuse"))


@green_pools
def test_finished_greenlets_are_not_leaked(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/no_leaks"))


@green_pools
def test_many_short_jobs_do_not_starve_loop(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/short_jobs"))


@each_pool
def test_abandoned_slot_is_replaced_and_exits_with_its_job(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/abandoned_slot"))


@green_pools
def test_slots_that_keep_their_context_serve_one_name_and_exit_when_idle(pool: str) -> None:
    pool_scene(pool, load_program("pool_slots/kept_context"))
