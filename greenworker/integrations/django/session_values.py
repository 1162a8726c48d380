"""Keeps a task from reading what another task's statements have left in a shared session, such as ``lastval()``.

Rules:

* A query may read such a value only if the task's own statement has set it, with no other task in the session since.
  Otherwise it is refused: the task's value is gone, and nothing can bring it back.
* Once a task has asked for such a value, its later runs open a session of their own and keep it, as in Celery.
"""

from __future__ import annotations

import re
import sys

from greenworker.base.current import current_run

# The kinds of statement that leave a value behind. They are equally long, so one slice of a query gives its kind.
INSERT = "insert"
SELECT = "select"
ANY = "......"

# What reads a value, in PostgreSQL, MySQL, MariaDB, Oracle and SQL Server, by the kind of statement that sets it
READERS = {
    INSERT: re.compile(
        r"\b(lastval|currval|scope_identity)\"?\s*\(|\blast_insert_id\s*\(\s*\)|\.currval\b|\bprevious value for\b"
        r"|@@(session\.)?(identity|last_insert_id)\b"
    ),
    SELECT: re.compile(r"\bfound_rows\s*\("),
    ANY: re.compile(
        r"\brow_count\s*\(|@@(session\.)?(rowcount|warning_count|error_count)\b|^\s*show (warnings|errors)"
    ),
}
# Each of those has one of these words. Searching for them is much faster than the patterns, and done for every query.
WORDS = (
    *("lastval", "currval", "previous value", "last_insert_id", "scope_identity"),
    *("found_rows", "row_count", "show ", "@@"),
)
SETS_ID = re.compile(r"\binsert\b|\b(next|set)val\b|\bnext value for\b|\blast_insert_id\s*\(\s*[^\s)]")


class Trail:
    """The kinds of statement that a task has run since it connected, in its present session and in earlier ones."""

    __slots__ = ("_here", "_is_used", "_lost", "session")

    def __init__(self) -> None:
        self.session: object = None  # the present one, or the last that the task has had
        self._here: set[str] = set()
        self._lost: set[str] = set()
        self._is_used = False  # Another task has had the present session before.

    @property
    def has_inserted(self) -> bool:
        return INSERT in self._here or INSERT in self._lost

    def change_session(self, *, is_used: bool) -> None:
        """Note that the task has got another session, or the same one after another task has had it."""
        self._lost |= self._here
        self._here = set()
        self._is_used = is_used

    def add(self, text: str) -> bool:
        """Record a query, given in lower case. If it reads a value, return True instead, and expect ``check``."""
        for word in WORDS:
            if word in text and any(reader.search(text) for reader in READERS.values()):
                return True
        kind = text[: len(SELECT)]
        if kind not in (SELECT, INSERT) or "tval" in text:  # as in ``WITH ... INSERT`` or ``SELECT nextval(...)``
            self._note(text)
        else:
            self._here.add(kind)
            self._here.add(ANY)
        return False

    def _note(self, text: str) -> None:
        self._here.add(ANY)
        if SETS_ID.search(text):
            self._here.add(INSERT)
        if text.lstrip().startswith(SELECT):
            self._here.add(SELECT)

    def check(self, text: str, place: str) -> None:
        """Record a query that reads a value. Raise Django's NotSupportedError if that may not be the task's own."""
        for kind, reader in READERS.items():
            found = reader.search(text)
            if found is not None and not self._is_own(kind, text[: found.start()]):
                raise sys.modules["django.db"].NotSupportedError(
                    f"expected {found[0].strip('( ')!r} in {place} to read this task's own value, but other tasks have "
                    "used the connection, because green tasks share them between queries. Set [worker] "
                    "share_database_connections = no, or put the task's inserts and this query in one atomic() "
                    "block. Until the worker restarts, later runs of this task keep a connection of their own."
                )
        self._note(text)

    def _is_own(self, kind: str, text_before: str) -> bool:
        if kind == INSERT:
            if INSERT in self._lost:  # Even after a later insert: that may have used another sequence, or none.
                return False
            if SETS_ID.search(text_before):
                return True
        return kind in self._here or not (self._is_used or kind in self._lost)


class ValueReaders:
    """The task names that have read such a value. There are no more than there are registered tasks."""

    def __init__(self) -> None:
        self.causes: dict[str, str] = {}  # in words for the log

    def add_current_task(self, place: str) -> None:
        run = current_run()
        if run is not None:
            self.causes.setdefault(run.subject.task.name, f"a query for a value of the session in {place}")

    def cause_for_current_task(self) -> str | None:
        """Return why the calling task needs a session of its own, if it does."""
        run = current_run()
        return None if run is None else self.causes.get(run.subject.task.name)
