"""Patches the process of a program that ``greenproc`` runs, and gives the program the name of the pool."""

import atexit
import gc

from greenworker.green.patching import patch

POOL = ""  # set before the program starts


def start(pool: str) -> None:
    global POOL
    POOL = pool
    # Collect as rarely as a worker does, and not at exit. This saves a sixth of the CPU time of a short program.
    gc.set_threshold(10_000)
    atexit.register(gc.freeze)
    patch(pool)
    from greenworker.integrations.registry import registry  # must not be imported before patching

    registry.adapt_libraries(pool)
