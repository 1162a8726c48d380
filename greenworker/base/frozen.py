"""Python 3.15's ``frozendict``, which is not a subclass of ``dict``, for code that looks into containers."""

import builtins
from typing import Any

FROZEN_DICTS: tuple[Any, ...] = (builtins.frozendict,) if hasattr(builtins, "frozendict") else ()
DICTS: tuple[Any, ...] = (dict, *FROZEN_DICTS)
