"""Django's and Celery's settings. Nothing here is for greenworker."""

import os

from benchmarks.work import BROKER, RESULTS

SECRET_KEY = "only for benchmarks"
INSTALLED_APPS = ["benchmarks.apps.shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "shop",
        "USER": "shop",
        "HOST": "127.0.0.1",
        "PORT": os.environ["BENCH_DATABASE_PORT"],
        "CONN_MAX_AGE": 600,
    }
}

CELERY_BROKER_URL = BROKER
CELERY_RESULT_BACKEND = RESULTS
CELERY_RESULT_BACKEND_THREAD_SAFE = True  # or each task in Celery's gevent pool would connect to Redis anew
CELERY_TASK_ACKS_LATE = True
CELERY_DB_REUSE_MAX = 1_000_000  # or Celery would close the connection after each task, despite CONN_MAX_AGE
