"""Concurrent tasks use one event loop or connection pool. The assertions are in ``tests/programs/prefork_habits``."""

from __future__ import annotations

import pytest

from tests.support.greenproc import green_pools, run_patched
from tests.support.programs import load_program

pytestmark = pytest.mark.quick_cases("gevent")


@green_pools
def test_tasks_share_the_default_loop_without_disturbing_each_other(pool: str) -> None:
    run_patched(pool, load_program("prefork_habits/default_loop"))


@green_pools
def test_tasks_take_turns_with_a_global_loop(pool: str) -> None:
    run_patched(pool, load_program("prefork_habits/turns"))


@green_pools
def test_extra_connections_for_nested_sessions_are_bounded(pool: str) -> None:
    run_patched(pool, load_program("prefork_habits/spare_pools"))
