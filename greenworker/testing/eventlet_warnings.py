"""Keeps eventlet's warnings from failing the tests of a project that only has it because of greenworker.

sentry-sdk 2 imports eventlet whenever it is installed, which is fatal with ``filterwarnings = error``.

This takes an import hook. Importing eventlet in advance would slow every run down. Filters would have to name whatever
eventlet's dependencies warn about, would hide those warnings in the project's own imports, and lose to ``-W error``.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType


class _QuietLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        with warnings.catch_warnings(action="ignore"):
            super().exec_module(module)


class _EventletFinder:
    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != "eventlet":
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _QuietLoader(name, spec.loader.path)
        return spec


_FINDER = _EventletFinder()


def ignore_on_import() -> None:
    """Ignore all warnings while eventlet is being imported, if it ever is. Idempotent."""
    if _FINDER not in sys.meta_path and PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _FINDER)  # other import hooks keep their precedence


def ignore_on_fork() -> None:
    """Ignore the warning that eventlet issues at every fork once it has been imported, even if nothing uses it."""
    warnings.filterwarnings("ignore", r"Using fork\(\) is a bad idea", DeprecationWarning, "eventlet$")
