"""The one way that tests poll for a condition."""

from __future__ import annotations

import time
from collections.abc import Callable


def wait_until(
    condition: Callable[[], object],
    timeout: float = 30.0,
    what: str = "",
    state: Callable[[], object] | None = None,
    *,
    step: Callable[[], object] | None = None,
) -> None:
    """Poll until ``condition()`` is true, or raise AssertionError after ``timeout`` seconds.

    The error names ``what`` was expected and shows the result of ``state()``. Between polls, call ``step``, which
    should block briefly, for example to pump a source. Without it, sleep with a backoff from 1 to 50 ms, because many
    tests share two cores.
    """
    began = time.monotonic()
    while not condition():
        waited = time.monotonic() - began
        if waited > timeout:
            instead = f"; instead: {state()}" if state is not None else ""
            raise AssertionError(f"not within {timeout:g} s: {what or condition}{instead}")
        if step is not None:
            step()
        else:
            time.sleep(min(0.001 + waited / 10, 0.05))
