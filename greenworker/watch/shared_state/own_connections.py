"""Recognizes the runs that connect to a database server without a pool, so that each green run would add a connection.

It makes no difference whether a run closes its connection, or keeps it in a thread-local, as peewee does.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from types import FrameType
from typing import Any

from greenworker.watch.shared_state import objects
from greenworker.watch.shared_state.source import ProjectCode, module_of, package_of

SERVER_CONNECTION = re.compile(r"(psycopg2?|MySQLdb|pymysql|mysql|pg8000)\.\w*connection", re.IGNORECASE)
LIMITED_BY_WORKER = frozenset({"django", "sqlalchemy", "greenworker"})  # these packages make the call for the project
SQLALCHEMY_POOL = "sqlalchemy.pool."
DJANGO_CONNECT = ("django.db.backends.base.base", "connect")  # it sends ``connection_created``
WAITING_POOLS = ("psycopg_pool",)
# By default, these raise an error when they are empty, or have no limit. MySQL's own pool raises too, but its module
# also makes the connections without a pool.
FAILING_POOLS = ("psycopg2.pool", "playhouse.pool", "dbutils.pooled_db")


def is_direct_connection(target: Any, frame: FrameType | None, project: ProjectCode) -> bool:
    """Return whether ``frame`` calls a driver's connection for the project, and not through Django or SQLAlchemy."""
    if not any(SERVER_CONNECTION.fullmatch(name) for name in objects.class_names(target)):
        return False
    while frame is not None:
        if project.owns(frame):
            return not _is_called_by_pool(frame)
        if package_of(module_of(frame)) in LIMITED_BY_WORKER:
            return False
        frame = frame.f_back
    return False


def _is_called_by_pool(frame: FrameType | None) -> bool:
    """Return whether ``frame`` runs for a listener or a receiver that prepares a connection of SQLAlchemy or Django."""
    while frame is not None:
        module = module_of(frame)
        if module.startswith(SQLALCHEMY_POOL) or (module, frame.f_code.co_name) == DJANGO_CONNECT:
            return True
        frame = frame.f_back
    return False


def has_pool(modules: Iterable[str]) -> bool:
    """Return whether runs that have entered these modules borrow their connections, and wait for a free one."""
    return any(module.startswith(WAITING_POOLS) for module in modules)


def has_failing_pool(modules: Iterable[str]) -> bool:
    """Return whether runs that have entered these modules may fail if there are more of them than connections."""
    return any(module.startswith(FAILING_POOLS) for module in modules)
