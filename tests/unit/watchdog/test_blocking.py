"""The watch of the loop in a patched process with many greenlets: what one look costs, and what it sees."""

from __future__ import annotations

import pytest

from tests.support.greenproc import run_patched
from tests.support.programs import load_program

in_both = pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.full)])


@pytest.mark.timing
@in_both
def test_a_look_at_ten_thousand_greenlets_takes_under_ten_milliseconds(pool: str) -> None:
    """Processor time of the watching thread, for all of a block of a second, looks and the line in the log included."""
    printed = run_patched(pool, load_program("blocks/many_greenlets"))
    assert float(printed) < 0.010


@in_both
def test_signs_of_life_end_when_a_block_has_lasted_too_long(pool: str) -> None:
    run_patched(pool, load_program("blocks/long_block"))


@in_both
@pytest.mark.parametrize("reader", ["gone", "stuck"])
def test_native_threads_go_on_when_nobody_reads_standard_error(pool: str, reader: str) -> None:
    printed = run_patched(
        pool,
        load_program("blocks/unread_stderr"),
        reader,
        timeout=20.0,
    )
    assert printed == "it goes on\n"
