"""Waits for input without ``select.select``, whose native version fails for descriptors above 1,023."""

from __future__ import annotations

import selectors
from collections.abc import Iterable
from typing import Any


def wait_readable(files: Iterable[Any], timeout: float) -> list[Any]:
    """Return the sockets or pipes that can be read, after waiting up to ``timeout`` seconds for the first."""
    with selectors.DefaultSelector() as selector:  # cooperative in a patched process
        for each in files:
            selector.register(each, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(timeout)]
