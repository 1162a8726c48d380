"""Settings, all declared in one table. Values come from INI files, the environment and the command line, and end up in
frozen Settings objects that record the origin of each value.

Names are exported lazily: ``settings.early`` is imported before monkey-patching and must not pull in anything else.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from greenworker.settings.load import load_settings
    from greenworker.settings.model import Settings

__all__ = ["Settings", "load_settings"]

_MODULES = {"Settings": "greenworker.settings.model", "load_settings": "greenworker.settings.load"}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
