"""Selects the concurrency backend for a pool, and detects monkey-patching."""

from __future__ import annotations

import importlib
import time
from collections.abc import Mapping
from types import BuiltinFunctionType

from greenworker.green.base import Backend

# Imported lazily, because importing gevent or eventlet has process-wide side effects.
BACKENDS: Mapping[str, str] = {
    "gevent": "greenworker.green.gevent",
    "eventlet": "greenworker.green.eventlet",
    "threads": "greenworker.green.native",
    "solo": "greenworker.green.native",
}


def get_backend(pool: str) -> Backend:
    """Return the concurrency backend for the pool named ``pool``. Raise ValueError if there is no such pool."""
    try:
        module = importlib.import_module(BACKENDS[pool])
    except KeyError:
        raise ValueError(f"unknown pool {pool!r}; expected one of: {', '.join(BACKENDS)}") from None
    backend: Backend = module.BACKEND
    return backend


def is_patched() -> bool:
    """Return True if the standard library is monkey-patched, in which case native threads must not block in it."""
    return not isinstance(time.sleep, BuiltinFunctionType)
