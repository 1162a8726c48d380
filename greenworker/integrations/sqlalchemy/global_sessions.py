"""Notices when a task uses a Session that was created at startup, and that all tasks therefore share.

That works on Celery's green pools, because psycopg2 and mysqlclient block there: no other task runs during a query.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from greenworker.green.leftovers import instances_of
from greenworker.green.task_runs import green_run


def watch_global_sessions(on_use: Callable[[], None]) -> None:
    """Call ``on_use`` in the first task that uses each existing Session, before that connects or queries."""
    orm = sys.modules.get("sqlalchemy.orm")
    if orm is None:
        return
    classes = [orm.Session]
    for each in classes:  # each sessionmaker has a subclass
        classes += each.__subclasses__()
    for session in instances_of(*classes):
        session.get_bind = partial(_get_bind, session, session.get_bind, on_use)


def _get_bind(session: Any, original: Any, on_use: Callable[[], None], /, *args: Any, **kwargs: Any) -> Any:
    if green_run() is not None:
        session.get_bind = original
        on_use()
    return original(*args, **kwargs)
