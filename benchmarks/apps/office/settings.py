"""Django's and Celery's settings. Nothing here is for greenworker."""

import os

from benchmarks.work import BROKER, RESULTS

SECRET_KEY = "only for benchmarks"
INSTALLED_APPS = ["benchmarks.apps.office"]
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
SERVER_URL = os.environ["BENCH_SERVER"]

CELERY_BROKER_URL = BROKER
CELERY_RESULT_BACKEND = RESULTS
CELERY_DB_REUSE_MAX = 100_000  # or prefork would connect for each task, and be easier to beat
