"""What counts as a task's own blocking time."""

import pytest
from greenworker.isolation.placement.blocks import WAITING_RUNS

from tests.support import speed
from tests.support.greenproc import run_patched
from tests.support.programs import load_program


def test_waiting_for_a_cpu_during_garbage_collection_is_subtracted_once() -> None:
    blocks = run_patched("gevent", load_program("isolation/collects_garbage")).split()
    assert len(blocks) == 1
    speed.at_most(abs(float(blocks[0]) - 0.15), 0.1, "seconds by which the measured block is off")


@pytest.mark.full
def test_waiting_for_a_starved_thread_is_not_a_wait_inside_c() -> None:
    waits = int(run_patched("gevent", load_program("isolation/starved_thread")))
    assert waits < WAITING_RUNS
