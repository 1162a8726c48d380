"""Rolls back the transactions that a stopped green task has left open.

In prefork they end with the task's process. Here, a signal handler or the connection's next user would commit them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol
from weakref import WeakKeyDictionary


class DeadlockError(Exception):
    """In ``Run.interrupted``: the task was refused a connection. If it then fails, it is rolled back as if stopped."""


class Ownership(Protocol):
    """Knows whose transaction a connection or a session is in. It must not keep that alive."""

    def belongs_to(self, run: object) -> bool: ...


_tracked: WeakKeyDictionary[Any, tuple[Ownership, Callable[[Any], object]]] = WeakKeyDictionary()


def roll_back_on_stop(connection: object, ownership: Ownership, roll_back: Callable[[Any], object]) -> None:
    """Have ``roll_back(connection)`` called in the slot of any run that is stopped while it owns the transaction."""
    _tracked[connection] = ownership, roll_back


def has_transaction(run: object, connection: object) -> bool:
    """Return whether ``run`` has an open transaction on the connection."""
    return connection in _tracked and _tracked[connection][0].belongs_to(run)


def rollbacks_of(run: object) -> Iterator[Callable[[], object]]:
    """Yield a function for each open transaction of ``run``. Call each at once, since it may end others too."""
    for reference in _tracked.keyrefs():
        connection = reference()
        if connection is not None:
            ownership, roll_back = _tracked[connection]
            if ownership.belongs_to(run):
                yield partial(roll_back, connection)
