"""Lets a plain function that was called by a coroutine await another coroutine, on the same event loop.

The outer coroutine is stepped in a greenlet, which can pass what the inner one awaits to the loop from any depth of its
stack. This needs no hub and no monkey-patching.
"""

from __future__ import annotations

import types
from collections.abc import Coroutine, Generator
from typing import Any

from greenlet import getcurrent, greenlet


class _Stepper(greenlet):  # type: ignore[misc]
    """The greenlet of a coroutine that runs under ``allow_nesting``."""


async def allow_nesting(body: Coroutine[Any, Any, Any]) -> Any:
    """Await ``body``, whose code may call ``run_nested``."""
    stepper = _Stepper(run_nested)
    stepper.gr_context = getcurrent().gr_context
    value = stepper.switch(body)
    while not stepper.dead:
        value = stepper.switch(await _pass_to_loop(value))
    return value


def can_nest() -> bool:
    """Return whether the caller runs under ``allow_nesting``."""
    return isinstance(getcurrent(), _Stepper)


def run_nested(body: Coroutine[Any, Any, Any]) -> Any:
    """Await ``body`` from a plain function, and return its result."""
    loop = getcurrent().parent
    assert loop is not None
    error = None
    while True:
        try:
            awaited = body.send(None) if error is None else body.throw(error)
        except StopIteration as end:
            return end.value
        error = loop.switch(awaited)


@types.coroutine
def _pass_to_loop(awaited: Any) -> Generator[Any, None, BaseException | None]:
    try:
        yield awaited
    except BaseException as exc:  # such as a cancellation, which ``run_nested`` throws into the coroutine
        return exc
    return None
