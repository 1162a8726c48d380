"""Makes Celery's own worker log shared state: ``celery -A proj worker -I greenworker.watch.celery_worker``."""

from greenworker.watch.celery_runs import CeleryWatch

CeleryWatch(in_tests=False)
