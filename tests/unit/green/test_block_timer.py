"""What counts as a task's own blocking time."""

import pytest

from tests.support.greenproc import run_patched
from tests.support.programs import load_program


@pytest.mark.timing
def test_waiting_for_a_cpu_during_garbage_collection_is_subtracted_once() -> None:
    blocks = run_patched("gevent", load_program("isolation/collects_garbage")).split()
    assert [float(each) for each in blocks] == [pytest.approx(0.15, abs=0.1)]
