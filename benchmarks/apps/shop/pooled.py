"""The app for Celery's gevent pool, with Django's connection pool in place of persistent connections.

Each task there runs in a new greenlet, and would leave its own connection open until PostgreSQL refuses more.
"""

from benchmarks.apps.shop import settings
from benchmarks.apps.shop.celery import app

__all__ = ["app"]

settings.DATABASES["default"].update(CONN_MAX_AGE=0, OPTIONS={"pool": {"max_size": 90}})
del settings.CELERY_DB_REUSE_MAX
