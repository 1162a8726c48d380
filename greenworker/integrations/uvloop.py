"""Replaces uvloop's event loop, which would block all green threads."""

from __future__ import annotations

import asyncio
import logging
import sys
from functools import partial
from typing import Any

from greenworker.base.named_pool import AS_IN_CELERY

logger = logging.getLogger(__name__)


def install(_threads: object) -> None:
    """Make uvloop create standard asyncio loops, since its own would block the hub. Call after it is imported.

    Projects enable uvloop for their web servers, often in a module that their tasks import too.
    """
    uvloop: Any = sys.modules["uvloop"]
    native: Any = asyncio.SelectorEventLoop

    class Loop(native):  # type: ignore[misc]
        logged = False

        def __init__(self) -> None:
            if not Loop.logged:
                Loop.logged = True
                logger.info("uvloop is not compatible with green threads; using asyncio's standard event loop instead")
            super().__init__()

    original = uvloop.Loop
    uvloop.Loop = Loop
    AS_IN_CELERY.when_set(partial(setattr, uvloop, "Loop", original))
