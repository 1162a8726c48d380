"""The blocked-loop watchdog in a patched process with many greenlets: its cost and what it detects."""

from __future__ import annotations

import pytest

from tests.support import speed
from tests.support.greenproc import run_patched
from tests.support.programs import load_program

in_both = pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])


@pytest.mark.full
@in_both
def test_inspecting_ten_thousand_greenlets_takes_under_ten_milliseconds(pool: str) -> None:
    """Measures the watchdog thread's CPU time during a one-second block, including inspection and logging."""
    printed = run_patched(pool, load_program("blocks/many_greenlets"))
    speed.at_most(float(printed), 0.010, "CPU seconds")


@in_both
def test_heartbeats_stop_when_block_lasts_too_long(pool: str) -> None:
    run_patched(pool, load_program("blocks/long_block"))


@in_both
def test_block_is_reported_at_the_line_that_took_longest_and_not_the_last(pool: str) -> None:
    assert "(compute)" in run_patched(pool, load_program("blocks/two_lines"))


@in_both
@pytest.mark.parametrize("reader", ["gone", "stuck"])
def test_native_threads_survive_unread_stderr(pool: str, reader: str) -> None:
    printed = run_patched(
        pool,
        load_program("blocks/unread_stderr"),
        reader,
        timeout=20.0,
    )
    assert printed == "it goes on\n"
