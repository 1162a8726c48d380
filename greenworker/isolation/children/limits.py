"""How many child processes a worker may have."""

from __future__ import annotations

from collections.abc import Callable

from greenworker.base.records import record
from greenworker.isolation.children.allowance import ChildAllowance
from greenworker.isolation.children.sizes import ChildSizes


@record
class ChildLimits:
    """``children`` returns how many may run at once, and ``cpus`` is how many of those may compute (None: all).

    While fewer tasks than ``baseline`` run, none waits because of an estimate. ``sizes`` may allow fewer children.
    With ``keeps_to_baseline``, the names with ``isolation = auto`` get no more than ``baseline`` children together.
    """

    children: Callable[[], int]
    cpus: int | None
    allowance: ChildAllowance | None = None
    baseline: int = 0
    sizes: ChildSizes | None = None
    keeps_to_baseline: bool = False
