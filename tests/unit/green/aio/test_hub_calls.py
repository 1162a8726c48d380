"""What native threads call of an App is called in the hub, under gevent, eventlet and threads."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, POOLS, run_patched
from tests.support.programs import load_program


@pytest.mark.parametrize("pool", POOLS)
def test_calls_of_a_native_thread_are_made_in_the_hub(pool: str) -> None:
    scene = load_program("hub_calls/from_native_thread")
    assert run_patched(pool, scene).splitlines()[-1] == "passed"


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_a_call_after_the_end_fails(pool: str) -> None:
    scene = load_program("hub_calls/after_close")
    assert run_patched(pool, scene).splitlines()[-1] == "passed"
