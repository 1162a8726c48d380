"""Pipes of ``multiprocessing`` between a green process and one that is not patched."""

from __future__ import annotations

from tests.support.greenproc import green_pools, run_patched
from tests.support.programs import load_program


@green_pools
def test_a_spawned_process_can_wait_on_a_duplex_pipe(pool: str) -> None:
    run_patched(pool, load_program("green_patching/duplex_pipe"))
