"""What the owner vouches for with each setting that can change an outcome, and how to check it.

The doctor's file and the warning about a held task share these words. Neither ever makes such a setting itself.
"""

from __future__ import annotations

USUAL_CALLS = 100  # No measurement shows what a service takes, so the advice begins modestly, and makes it a condition.
GROWTH = 4  # times the present concurrency, if that is more
SPARE = 2  # times the runs that would fill the cores, because a run's times vary
MAX_CONCURRENCY = 1_000

OVERLAP = (
    "that its runs can overlap in one process: that neither the task nor anything that it calls keeps a run's data in "
    "a global or in a file named after the process, skips its work while another run holds a lock, opens a database "
    "connection of its own, forks, or crashes the process"
)
CHECK_OVERLAP = (
    "To check that, read its code with the full list in docs/explanation/isolation.md, and run its tests with pytest "
    "--watch-shared-state, or a worker with -I greenworker.watch.celery_worker"
)
REPEATABLE = "that the task is safe to run twice, because it runs again after a crash"
DJANGO_OVERLAP = (
    "that the runs of your tasks may overlap: that none reads a row and saves it again without a lock or an F() "
    "expression, or keeps a run's data, such as a customer's API key, in a global"
)
SHARED_SESSIONS = (
    "that no query of Django's ORM leaves state in its database session, as a trigger or a stored function does that "
    "sets the tenant for row-level security. Otherwise tasks read each other's rows. To check that, search the "
    "database's triggers, functions and column defaults for SET, set_config, temporary tables and advisory locks"
)
SEPARATE = "that no task counts on sharing a global, a cache in memory or a lock with all other runs"
CHECK_SEPARATE = "To check that, look for the globals that one task fills and another reads"
WAITS_FOR_HOST = (
    "that the tasks which call this host can wait for their turn, during which their time limits go on running. To "
    "check that, compare those limits with the waits in greenworker inspect services. If they are close, limit the "
    "tasks in [limit TASK] instead, where they wait before they start"
)
CHECK_SERVICES = (
    "To check that, look up the limits of the hosts that greenworker inspect services lists, and of your database. "
    "If one takes fewer, set max_running in its [host NAME], or in [limit TASK] for anything but HTTP and SMTP. A "
    "refused call is lost unless its task retries"
)


def services_take(count: int) -> str:
    return f"your services take {count:,} calls at once"


def proposed_concurrency(filled_slots: int, fills_cores: int) -> int:
    """Return the tasks at once to propose.

    ``filled_slots`` is the present concurrency, or 0 if the worker has never needed all of it. ``fills_cores`` is how
    many tasks at once would keep its processes busy.
    """
    modest = max(USUAL_CALLS, GROWTH * filled_slots)
    return min(SPARE * fills_cores, modest, MAX_CONCURRENCY)
