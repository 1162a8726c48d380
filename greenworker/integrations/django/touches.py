"""Lists what may leave state in a database session, and reports the code that keeps sessions from being shared."""

from __future__ import annotations

import sys
from collections import Counter

from greenworker.integrations.django.database_pool import DatabasePool, warn_from_thread
from greenworker.integrations.django.database_servers import holders_crowding_pool
from greenworker.integrations.django.limited_connections import SHARING_IS_OFF, LimitedConnection

MIN_STREAK = 10  # The same code has to touch this many sessions in a row before it is reported.

# The cursors of these modules leave nothing behind in the session.
ORM_MODULES = frozenset(
    {
        "django.db.models.sql.compiler",  # the ORM's queries
        "django.db.backends.base.base",  # savepoints
        "django.db.backends.postgresql.psycopg_any",  # quoting
        "django.contrib.postgres.signals",  # type look-ups
        "django.core.cache.backends.db",  # the database cache
        "greenworker.broker.postgresql.transactions",  # tasks that are sent within a transaction
    }
)
# While connecting, these modules set up all sessions alike, so their SQL does not touch a session.
DJANGO_SETUP_MODULES = ("django.db.backends.", "django.contrib.")
# These packages use the driver's objects without changing the session.
NON_TOUCHING_PACKAGES = (
    "django.db.",
    "django.contrib.",
    "django_prometheus.",
    "celery.fixups.",
    "sentry_sdk.",
    LimitedConnection.__module__,  # our own base class, which reads ``self.connection``
)
# A third-party ``ensure_connection`` may read these on the driver's connection, to find out whether it is alive.
STATUS_ATTRIBUTES = ("closed", "broken", "open", "status", "info", "get_transaction_status")
# A backend that overrides one of these methods gets the driver's connection or cursor, where we cannot see its SQL.
DRIVER_METHODS = (
    "get_new_connection",
    "_configure_connection",
    "_configure_timezone",
    "_configure_role",
    "create_cursor",
    "cursor",
    "_cursor",
    "chunked_cursor",
    "_prepare_cursor",
    "make_cursor",
    "make_debug_cursor",
)
# A query that contains one of these changes the session, or reads what earlier statements have left in it.
TOUCHING_SQL = (
    # PostgreSQL
    "advisory_lock",
    "set_config",
    "nextval",
    "currval",
    "lastval",
    "setval",
    "setseed",
    "set_limit",
    "dblink_",
    # MySQL, where ":=" assigns a variable of the session
    "get_lock",
    "last_insert_id",
    "found_rows",
    ":=",
    # Oracle
    "dbms_session",
)
# A query that contains one of these touches its session even with ``share_database_connections = always``.
ALWAYS_TOUCHING_SQL = ("advisory_lock", "get_lock", "lock tables", "foreign_key_checks")
# The backends of these packages keep each task's tenant in its session.
TENANT_BACKENDS = ("django_tenants.", "tenant_schemas.", "django_pgschemas.")


def backend_toucher(backend_class: type) -> str | None:
    """Name the third-party code in a backend that handles the driver's objects, and so touches every session."""
    for cls in backend_class.__mro__:
        for name in DRIVER_METHODS:
            if name not in vars(cls):
                continue
            # The method's own module counts, because a package may have patched it into one of Django's classes.
            method = vars(cls)[name]
            module = str(getattr(method, "__module__", backend_class.__module__))
            if not module.startswith(NON_TOUCHING_PACKAGES):
                return f"the backend {module}"
    return None


class TouchLog:
    """Finds the code that touches every session of a database, and so caps how many tasks can use it at once."""

    def __init__(self, pool: DatabasePool) -> None:
        self._pool = pool
        # For each alias, this has the toucher of the latest session, and how many sessions in a row it has touched.
        self._streaks: dict[str, tuple[str | None, int]] = {}
        self._logged_touchers: set[str] = set()

    def note_lease_ended(self, alias: str, toucher: str | None) -> None:
        """Record a session that has left a task. ``toucher`` is None if it can be shared."""
        if toucher == SHARING_IS_OFF:  # That is no surprise, and the pool warns if tasks wait.
            return
        previous_toucher, streak = self._streaks.get(alias, (None, 0))
        if toucher == previous_toucher:
            streak += 1
        else:
            streak = 1
        self._streaks[alias] = (toucher, streak)
        if toucher and streak == MIN_STREAK and toucher not in self._logged_touchers:
            self._logged_touchers.add(toucher)
            warn_from_thread(
                "Connections to database %r are not shared, because of %s. Each task keeps its own until it ends, so "
                "only %d can use the database at once for now. If that is too few, %s",
                alias,
                toucher,
                self._pool.limit,
                advice_for(toucher, is_server_full=self._pool.is_backing_off(alias)),
            )

    def touchers(self) -> dict[str, str]:
        """Return what keeps each database's sessions from being shared, as in ``{"default": "raw SQL in ..."}``.

        A toucher counts if it has touched all of the latest sessions, or the most of those that now fill the pool.
        """
        touchers = {}
        for alias, (toucher, streak) in self._streaks.copy().items():
            if toucher and streak >= MIN_STREAK:
                touchers[alias] = toucher
        # Long tasks can fill the pool before any of their sessions has been recorded.
        if self._pool.free_permits() <= 0:
            kept = holders_crowding_pool(self._pool)
            counts = Counter((connection.alias, connection.keeps_session_because) for connection in kept)
            for (alias, commonest_toucher), _ in counts.most_common(1):  # This has one entry, or none.
                touchers[alias] = commonest_toucher
        # Without sharing, there is nothing to report.
        return {alias: toucher for alias, toucher in touchers.items() if toucher != SHARING_IS_OFF}


def advice_for(toucher: str, *, is_server_full: bool = False) -> str:
    """Return what lets more tasks use a database whose sessions ``toucher`` touches."""
    if is_server_full:
        advice = "make room on the server, which refuses connections"
    else:
        advice = "raise [worker] database_connections if the server has room"
    # ``toucher`` is a phrase for the log. If it mentions one of these, sharing ``always`` would not help.
    never_shared_causes = (*TENANT_BACKENDS, *ALWAYS_TOUCHING_SQL, "the driver's connection")
    if any(cause in toucher for cause in never_shared_causes):
        return advice
    return f"{advice}, or set share_database_connections = always if no task leaves state in its session"


def session_touchers() -> dict[str, str]:
    """Return ``TouchLog.touchers`` for this process's pool, if it has one."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    touch_log: TouchLog | None = getattr(connections, "greenworker_touch_log", None)  # set by ``share_connections``
    if touch_log is None:
        return {}
    return touch_log.touchers()
