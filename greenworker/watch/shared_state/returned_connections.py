"""Finds the runs that count on getting the same connection from a SQLAlchemy pool again.

    session.execute(text("SELECT pg_advisory_lock(1)"))
    session.commit()  # This returns the connection to the pool, with the lock.
    session.execute(text("SELECT pg_advisory_unlock(1)"))

A child's pool has no other user, so that works in prefork. A green run may get any connection, and so would unlock
nothing, or query another tenant's schema after ``SET search_path``.
"""

from __future__ import annotations

import re
from types import FrameType

from greenworker.watch.shared_state import objects
from greenworker.watch.shared_state.variables import read_variable

CLOSE_METHOD = "Connection.close"  # A Session calls this too, at the end of each transaction.
SQLALCHEMY_METHODS = frozenset({"DefaultDialect.do_execute", "DefaultDialect.do_execute_no_params", CLOSE_METHOD})

# The effect of these statements outlasts their transaction.
LEAVES_STATE = re.compile(
    r"advisory_lock|\bget_lock\("
    r"|^\s*SET\s+(?!LOCAL\b|TRANSACTION\b|CONSTRAINTS\b)|\bset_config\([^;]*,\s*false\s*\)|^\s*USE\s"
    r"|^\s*CREATE\s+TEMP(ORARY)?\s+TABLE(?!.*ON\s+COMMIT\s+DROP)",
    re.IGNORECASE | re.DOTALL,
)
CLEARS_STATE = re.compile(r"advisory_unlock|\brelease_lock\(|^\s*(RESET|DISCARD|DROP\s+TABLE)\s", re.IGNORECASE)


class ReturnedConnections:
    """Follows one run's latest statement that has left state in a connection."""

    def __init__(self) -> None:
        self._connection_id: int | None = None  # of the Connection that has run it
        self._is_returned = False

    def relies_on_state(self, frame: FrameType, method: str) -> bool:
        """Note a call of one of SQLALCHEMY_METHODS.

        Return True for a statement that runs after the connection with the state has gone back to the pool.
        """
        if method == CLOSE_METHOD:
            if id(read_variable(frame, "self", None)) == self._connection_id:
                self._is_returned = True
            return False
        statement = read_variable(frame, "statement", None)
        if type(statement) is not str:
            return False
        if LEAVES_STATE.search(statement):
            # That makes an earlier return harmless: a listener of ``after_begin`` may set up every transaction.
            context = read_variable(frame, "context", None)
            self._connection_id = id(objects.attributes_of(context).get("root_connection"))
            self._is_returned = False
        elif CLEARS_STATE.search(statement) and not self._is_returned:
            self._connection_id = None
        return self._is_returned
