"""What a task spawns carries the task's contextvars; what the hub runs for others does not."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.programs import load_program

SCENE = load_program("green_context/scene")


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_every_way_to_spawn_hands_the_context_on(pool: str) -> None:
    assert run_patched(pool, SCENE) == "passed\n"
