"""Tells our patches whether they serve a Celery project that has named the gevent or eventlet pool.

Rule: such a project has run in Celery's pool, and may rely on what that pool leaves alone. A task that reads a row,
changes it and saves it is safe there if its driver blocks. So we add no point at which tasks switch, and lift no limit.

The patches are installed before the project is imported, and the answer is only known afterwards.
"""

from __future__ import annotations

from collections.abc import Callable


class LateFlag:
    """A flag that is set at most once, before the first task runs. Child processes are forked earlier."""

    def __init__(self) -> None:
        self.is_set = False
        self._callbacks: list[Callable[[], object]] = []

    def set(self) -> None:
        self.is_set = True
        while self._callbacks:
            self._callbacks.pop(0)()

    def when_set(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` when the flag is set, or now if it has been."""
        if self.is_set:
            callback()
        else:
            self._callbacks.append(callback)


# The patches are the process's, and so are these flags.
NAMED_POOL = LateFlag()  # Clients keep their limits, because Celery's tasks shared those clients too.
AS_IN_CELERY = LateFlag()  # Nor has the operator said --thread-safe, so tasks switch only where Celery's would.
