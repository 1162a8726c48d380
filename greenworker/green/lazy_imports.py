"""Lets several green threads resolve one ``lazy import`` at once, as native threads can.

To detect cycles, Python 3.15 keeps a set of the lazy imports that each native thread is resolving. If a module waits
while it loads, other greenlets would find the import there, and raise ImportCycleError. So each greenlet takes its
entries along when it is switched out, and the others wait for the module's lock, as for any import.

Tracing the switches costs a task that switches often 3 % of its time. So a worker that is to behave as Celery's pool
does it only while modules load. That misses only a module's ``__getattr__`` that waits, which fails in that pool too.
"""

from __future__ import annotations

import builtins
import gc
import sys
import threading
from typing import Any

from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.hub_process import HUB_PROCESS
from greenworker.green.switches import switches


def separate_lazy_imports() -> None:
    """Call once in the hub's thread. Do nothing if Python has no such set."""
    resolving = _find_resolving()
    if resolving is not None:
        separator = Separator(resolving)
        separator.trace()
        AS_IN_CELERY.when_set(lambda: sys.meta_path.insert(0, separator))


class Separator:
    """Moves the entries at each switch. As an import hook it finds nothing, and only hears that a module will load."""

    def __init__(self, resolving: set[object]) -> None:
        self._resolving = resolving
        self._saved: dict[Any, set[object]] = {}
        self._is_tracing = False
        # Of the modules that are loading. If there is no such table, some always seem to be.
        self._module_locks = getattr(sys.modules["_frozen_importlib"], "_module_locks", True)

    def trace(self) -> None:
        self._is_tracing = True
        switches.add(self._on_switch)

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if not self._is_tracing and threading.get_native_id() == HUB_PROCESS.pid:
            self.trace()

    def _on_switch(self, left: Any, entered: Any) -> None:
        if self._resolving:
            self._saved[left] = self._resolving.copy()
            self._resolving.clear()
        if self._saved:
            self._resolving.update(self._saved.pop(entered, ()))
        elif AS_IN_CELERY.is_set and not self._module_locks:
            self._is_tracing = False
            switches.remove(self._on_switch)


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
