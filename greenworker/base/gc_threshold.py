"""The garbage collector's threshold for the youngest generation, in allocations."""

from __future__ import annotations

import gc

PYTHONS = gc.get_threshold()[0]  # 700 or 2,000
# A single batch of messages allocates more than Python's default, and it all stays alive until the tasks have run, so
# collecting that often took a sixth of a worker's CPU time.
RAISED = 10_000


def raise_gc_threshold() -> None:
    """Collect less often. The app may override this."""
    gc.set_threshold(RAISED)


def restore_gc_threshold() -> None:
    """Undo that, unless the app has set its own. Celery projects rely on the collector to close sockets."""
    if gc.get_threshold()[0] == RAISED:
        gc.set_threshold(PYTHONS)
