"""Settings, all declared in one table. Values come from INI files, the environment and the command line, and end up in
frozen Settings objects that record the origin of each value.

Names are exported lazily: ``settings.early`` is imported before monkey-patching and must not pull in anything else.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from greenworker.settings.command_line import add_arguments, settings_from
    from greenworker.settings.load import load_settings
    from greenworker.settings.model import Origin, Settings
    from greenworker.settings.named import QueueSettings
    from greenworker.settings.secrets import mask, mask_url
    from greenworker.settings.state import state_directory

__all__ = [
    "Origin",
    "QueueSettings",
    "Settings",
    "add_arguments",
    "load_settings",
    "mask",
    "mask_url",
    "settings_from",
    "state_directory",
]

_MODULES = {
    "Origin": "greenworker.settings.model",
    "QueueSettings": "greenworker.settings.named",
    "Settings": "greenworker.settings.model",
    "add_arguments": "greenworker.settings.command_line",
    "load_settings": "greenworker.settings.load",
    "mask": "greenworker.settings.secrets",
    "mask_url": "greenworker.settings.secrets",
    "settings_from": "greenworker.settings.command_line",
    "state_directory": "greenworker.settings.state",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
