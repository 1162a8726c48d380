"""App calls from native threads are executed in the hub, under gevent, eventlet and threads."""

from __future__ import annotations

import pytest

from tests.support.greenproc import GREEN_POOLS, POOLS, run_patched
from tests.support.programs import load_program

pytestmark = pytest.mark.quick_cases("gevent")


@pytest.mark.parametrize("pool", POOLS)
def test_native_thread_calls_run_in_hub(pool: str) -> None:
    scene = load_program("hub_calls/from_native_thread")
    assert run_patched(pool, scene).splitlines()[-1] == "passed"


@pytest.mark.parametrize("pool", GREEN_POOLS)
def test_call_after_close_fails(pool: str) -> None:
    scene = load_program("hub_calls/after_close")
    assert run_patched(pool, scene).splitlines()[-1] == "passed"
