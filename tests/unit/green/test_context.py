"""Green threads spawned by a task inherit its contextvars. Unrelated hub callbacks do not."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, run_patched
from tests.support.programs import load_program

SCENE = load_program("green_context/scene")


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_every_spawn_method_propagates_context(pool: str) -> None:
    assert run_patched(pool, SCENE) == "passed\n"
