"""Lets several green threads resolve one ``lazy import`` at once, as native threads can.

To detect cycles, Python 3.15 keeps a set of the lazy imports that each native thread is resolving. If a module waits
while it loads, other greenlets would find the import there, and raise ImportCycleError. So each greenlet takes its
entries along when it is switched out, and the others wait for the module's lock, as for any import.
"""

from __future__ import annotations

import builtins
import gc
from typing import Any

from greenworker.green.switches import switches


def separate_lazy_imports() -> None:
    """Call once in the hub's thread. Do nothing if Python has no such set."""
    resolving = _find_resolving()
    if resolving is None:
        return
    saved: dict[Any, set[object]] = {}

    def on_switch(left: Any, entered: Any) -> None:
        if resolving:
            saved[left] = resolving.copy()
            resolving.clear()
        if saved:
            resolving.update(saved.pop(entered, ()))

    switches.add(on_switch)


def _find_resolving() -> set[object] | None:
    """The set has no name, so look for it while a lazy import of our own is in it."""
    found: list[set[object]] = []

    def look(*args: object) -> object:
        if "greenworker_probe" in scope:  # otherwise lazy imports are turned off
            found.extend(each for each in gc.get_referrers(scope["greenworker_probe"]) if type(each) is set)
        return builtins

    scope: dict[str, Any] = {"__name__": __name__, "__builtins__": {**vars(builtins), "__import__": look}}
    exec("lazy import greenworker_probe; greenworker_probe", scope)
    return found[0] if len(found) == 1 else None
