"""The scheduler of a green pool starts a task only when it can make progress."""

from __future__ import annotations

import re

import pytest

from tests.support.greenproc import green_pools, run_patched
from tests.support.programs import load_program


@green_pools
@pytest.mark.quick_cases("gevent")
def test_paced_scheduler_passes_program_checks(pool: str) -> None:
    """Each public function of the program is a check."""
    program = load_program("pacing/scheduler")
    run_patched(pool, program, *re.findall(r"^def ([a-z]\w+)", program, re.MULTILINE))
