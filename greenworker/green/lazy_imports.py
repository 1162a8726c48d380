"""Lets several green threads resolve one ``lazy import`` at once, as native threads can.

To detect cycles, Python 3.15 keeps a set of the lazy imports that each native thread is resolving. If a module waits
while it loads, other greenlets would find the import there, and raise ImportCycleError. So each greenlet takes its
entries along when it is switched out, and the others wait for the module's lock, as for any import.

Tracing the switches costs a task that switches often 5 % of its time. So it is done only while a lazy import can wait:
while a module loads, and for good once a module's ``__getattr__`` has to resolve one.
"""

from __future__ import annotations

import builtins
import gc
import inspect
import sys
import threading
from typing import Any

from greenworker.green.hub_process import HUB_PROCESS
from greenworker.green.switches import switches

_MISSING = object()


def separate_lazy_imports() -> None:
    """Call once in the hub's thread. Do nothing if Python has no such set."""
    resolving = _find_resolving()
    if resolving is not None:
        Separator(resolving).trace()


class Separator:
    """Moves the entries at each switch. As an import hook it finds nothing, and only hears that a module will load."""

    def __init__(self, resolving: set[object]) -> None:
        self._resolving = resolving
        self._saved: dict[Any, set[object]] = {}
        self._is_tracing = False
        self._traces_for_good = False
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
        elif not self._module_locks and not self._traces_for_good:
            self._after_loading()

    def _after_loading(self) -> None:
        if _needs_module_getattr():
            self._traces_for_good = True
            return
        # Go in front of any finder that those modules have added, or it could load the next module unnoticed.
        others = [finder for finder in sys.meta_path if finder is not self]
        sys.meta_path[:] = [self, *others]
        self._is_tracing = False
        switches.remove(self._on_switch)


def _needs_module_getattr() -> bool:
    """Return whether a ``lazy from module import name`` that has not been used yet will call ``module.__getattr__``."""
    for pending in tuple(getattr(sys, "lazy_modules", ())):
        module_name, _, name = pending.rpartition(".")
        module = sys.modules.get(module_name)
        # A plain getattr would run the project's code.
        has_getattr = inspect.getattr_static(module, "__getattr__", _MISSING) is not _MISSING
        if has_getattr and inspect.getattr_static(module, name, _MISSING) is _MISSING:
            return True
    return False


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
