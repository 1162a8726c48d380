"""Adds our methods to the connection and cursor classes of drivers that are written in C, which cannot be patched."""

from __future__ import annotations

from functools import lru_cache
from typing import Any


@lru_cache(maxsize=256)  # some tracing libraries make a class for each connection
def with_base(factory: Any, ours: type) -> Any:
    """Return a subclass of ``factory`` that has ``ours`` between it and the driver's class.

    The project's own methods thus run in the task, as they expect. A factory that is no such class is returned as is.
    """
    driver_class = ours.__mro__[-2]
    if not isinstance(factory, type) or not issubclass(factory, driver_class) or issubclass(factory, ours):
        return factory
    if issubclass(ours, factory):
        return ours
    return type(factory.__name__, (factory, ours), {"__module__": factory.__module__})
